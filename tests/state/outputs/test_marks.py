"""Which bytes of a file a restore cuts off, given what its writers have recorded."""

from hypothesis import given
from hypothesis import strategies as st

from taskgraph.state.outputs.marks import CALLS, EPOCHS, FileClaim, FileMark, FileRecord, length_after_rollback

FOREIGN = -1
appends = st.lists(st.tuples(st.integers(FOREIGN, 2), st.integers(1, 3)), min_size=1, max_size=8)


@given(appends, st.lists(st.integers(0, 4), min_size=3, max_size=3), st.integers(0, 3))
def test_a_cut_removes_the_undone_bytes_and_no_others(appends, num_kept, header):
    """Each task keeps its first appends. Somebody else's all stay."""
    is_kept, marks, undone = [True] * header, {}, dict.fromkeys(range(3), 0)
    for writer, length in appends:
        keeps = writer == FOREIGN or num_kept[writer] > 0
        if writer != FOREIGN:
            num_kept[writer] -= 1
            mark = marks.setdefault(writer, FileMark(len(is_kept)))
            marks[writer] = FileMark(len(is_kept) + length, mark.written + length) if keeps else mark
            undone[writer] += 0 if keeps else length
        is_kept += [keeps] * length
    if not marks:
        return
    length = length_after_rollback([FileClaim(mark, undone[task]) for task, mark in marks.items()], len(is_kept))
    has_one_length, has_foreign = is_kept == sorted(is_kept, reverse=True), FOREIGN in dict(appends)
    if not has_foreign:
        assert length == (sum(is_kept) if has_one_length else None)
    elif len(marks) == 1:  # among several, equally many foreign bytes can stand in for misplaced ones
        assert length is None or (has_one_length and length == sum(is_kept))


@given(st.integers(0, 6), st.integers(0, 6), st.integers(0, 6))
def test_a_mark_has_exactly_the_calls_that_are_not_repeated(made, saved_at, done):
    """Each call appends one byte, and a snapshot is taken after some of them."""
    record = FileRecord(FileMark(0), is_kept=True)
    record.pin("kept")
    marks = [record.now]
    for call in range(made):
        record.enter(CALLS, call)
        marks.append(record.now._replace(end=call + 1, written=call + 1))
        record.now = marks[-1]
    saved_at = min(saved_at, made)
    done = max(saved_at, min(done, made))
    mark = record.mark_at((0, done, 0), marks[saved_at], (0, saved_at, 0))
    assert mark == marks[done] if done in (saved_at, made - 1, made) else mark in (None, marks[done])


def test_no_mark_fits_if_a_kept_call_has_written_after_an_undone_epoch():
    record = FileRecord(FileMark(0), is_kept=True)
    record.pin("kept")
    record.enter(EPOCHS, 0)
    record.enter(CALLS, 0)
    assert record.mark_at((0, 1, 0), None, (0, 0, 0)) is None
    assert record.mark_at((0, 0, 0), None, (0, 0, 0)) == FileMark(0)
