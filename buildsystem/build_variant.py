"""Build a copy of the project whose compiled modules check themselves: ``build_variant.py branches|asan DIRECTORY``.

``asan`` compiles them with AddressSanitizer.

``branches`` makes the modules of `MEASURED` record each function that is entered, each exception that is handled, and
each outcome of a condition. ``DIRECTORY/branches.txt`` has a line for each, and ``DIRECTORY/marks`` a byte, which is
set when any process gets there. All processes map that file, so those that are killed count too. That is why gcov,
which writes at exit, is not used. It would also count the branches of Cython's own code, which are far more.
"""

import io
import os
import re
import shutil
import subprocess
import sys
import tokenize
from collections import Counter
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
MEASURED = ("channels/*.pyx", "collectives/*.pyx", "transport/*.pyx", "tasks/repeats.pyx")
CFLAGS = {"branches": "-O0", "asan": "-O0 -g1 -fsanitize=address -fno-omit-frame-pointer"}
MARKS_BYTES = 1 << 16
MODULE_BYTES = 1 << 10
"""Each module has a range of marks of its own, so that a change of one does not compile the others again."""

RECORDER = '''
cdef extern from *:
    """
    #include <fcntl.h>
    #include <sys/mman.h>
    #include <unistd.h>
    static volatile char* marks;
    __attribute__((constructor)) static void map_marks(void) {{
        int file = open("{path}", O_RDWR);
        marks = mmap(NULL, {size}, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
        close(file);
    }}
    static int record_branch(int mark, int outcome) {{
        if (!marks[mark + !outcome]) marks[mark + !outcome] = 1;
        return outcome;
    }}
    """
    bint record_branch(int mark, bint outcome) noexcept nogil
'''
FUNCTION = re.compile(r"(?:def|cdef|cpdef)\b[^=(]*?(\w+)\(")
CLASS = re.compile(r"(?:cdef )?class (\w+)")


def statements(text):
    """Yield the tokens of each logical line."""
    line = []
    for token in tokenize.generate_tokens(io.StringIO(text).readline):
        if token.type == tokenize.NEWLINE:
            yield line
            line = []
        elif token.type != tokenize.COMMENT and token.string.strip():
            line.append(token)


def condition_after(tokens, at):
    """Return the tokens of the condition that follows the keyword at a position."""
    depth = 0
    for end in range(at + 1, len(tokens)):
        word = tokens[end].string
        depth += (word in ("(", "[", "{")) - (word in (")", "]", "}"))
        if depth < 0 or (depth == 0 and word in (":", "else", "for")):
            return tokens[at + 1 : end]
    raise ValueError(f"line {tokens[at].start[0]}: a condition has no end")


def instrumented(text, first_mark):
    """Return the source of a module that sets marks, and what each of these stands for."""
    starts = [0, 0, *(match.end() for match in re.finditer("\n", text))]
    insertions, names, owner, function, entered = [], [], "", "", None

    def offset(position):
        return starts[position[0]] + position[1]

    def quoted(tokens):
        return " ".join(re.sub(r" +# .*", "", text[offset(tokens[0].start) : offset(tokens[-1].end)]).split())

    for tokens in statements(text):
        line, column = quoted(tokens), tokens[0].start[1]
        if entered is not None and tokens[0].type != tokenize.STRING:
            insertions.append((offset(tokens[0].start), f"record_branch({first_mark + len(names)}, 1)\n{' ' * column}"))
            names.append(entered)
            entered = None
        if column == 0:
            owner, function = f"{match[1]}." if (match := CLASS.match(line)) else "", ""
        if line.endswith(":") and not CLASS.match(line) and (match := FUNCTION.match(line)):
            function = owner + match[1]
            entered = f"{function}: is called"
        elif line.startswith("except"):
            entered = f"{function}: {line[:-1]}"
        for at, token in enumerate(tokens):
            if function and token.string in ("if", "elif", "while") and line != "while True:":
                condition = condition_after(tokens, at)
                insertions.append((offset(condition[0].start), f"record_branch({first_mark + len(names)}, 1 if ("))
                insertions.append((offset(condition[-1].end), ") else 0)"))
                names += [f"{function}: {quoted(condition)} -> {outcome}" for outcome in ("true", "false")]
    for position, code in sorted(insertions, key=lambda insertion: insertion[0])[::-1]:
        text = text[:position] + code + text[position:]
    return text, names


def write(path, content):
    """Write a file unless it is up to date, since the build goes by its time."""
    if not path.exists() or path.read_bytes() != content:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)


def sources_with_marks(directory):
    """Return the measured modules by path, and write the list of their marks."""
    sources, lines = {}, []
    paths = [path for pattern in MEASURED for path in sorted((ROOT / "taskgraph/_native").glob(pattern))]
    for number, path in enumerate(paths):
        text, names = instrumented(path.read_text(encoding="utf-8"), number * MODULE_BYTES)
        sources[path] = (text + RECORDER.format(path=directory / "marks", size=MARKS_BYTES)).encode()
        seen = Counter()
        for mark, name in enumerate(names, number * MODULE_BYTES):
            seen[name] += 1
            lines.append(f"{mark} {path.stem}.{name}{f' ({seen[name]})' * (seen[name] > 1)}\n")
    write(directory / "branches.txt", "".join(lines).encode())
    write(directory / "marks", bytes(MARKS_BYTES))
    (directory / "taken.jsonl").unlink(missing_ok=True)
    return sources


def main(variant, directory):
    """Copy the files that Git does not ignore, and compile them."""
    changed = sources_with_marks(directory) if variant == "branches" else {}
    listing = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(listing, cwd=ROOT, text=True).splitlines():
        if (path := ROOT / name).is_file():
            write(directory / name, changed.get(path) or path.read_bytes())
            shutil.copymode(path, directory / name)
    command = [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"]
    return subprocess.call(command, cwd=directory, env=os.environ | {"CFLAGS": CFLAGS[variant]})


if __name__ == "__main__":
    if len(sys.argv) != 3 or sys.argv[1] not in CFLAGS:
        sys.exit(f"usage: {sys.argv[0]} {'|'.join(CFLAGS)} DIRECTORY")
    sys.exit(main(sys.argv[1], Path(sys.argv[2]).resolve()))
