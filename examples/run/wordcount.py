"""Count the words of Python's reference manual: map, shuffle, reduce. Each task has a share of the pages.

mpirun -n 4 python examples/run/wordcount.py
"""

import re
from collections import Counter
from pydoc_data.topics import topics
from zlib import crc32

import taskgraph as tg

PAGES = list(topics.values())
BATCHES = 10


def words(text):
    return re.findall(r"[a-z]+", text.lower())


def reducer(word, size):
    """Return the task that counts a word. `hash` would differ from process to process."""
    return crc32(word.encode()) % size


def count(comm):
    counts: Counter[str] = Counter()
    for batch in comm.steps(BATCHES):
        pages = PAGES[batch::BATCHES][comm.rank :: comm.size]
        found = Counter(word for page in pages for word in words(page))
        parts = [{w: n for w, n in found.items() if reducer(w, comm.size) == task} for task in range(comm.size)]
        for part in comm.alltoall(parts):
            counts.update(part)
    return comm.reduce(counts)


if __name__ == "__main__":
    counts = tg.run(count, tasks=4)
    if counts is not None:
        assert counts == Counter(words(" ".join(PAGES)))
        print("wordcount:", ", ".join(f"{n} {word}" for word, n in counts.most_common(5)))
