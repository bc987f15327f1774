"""The digest of code is that of its syntax tree as it was loaded, and the same in every version of Python."""

import ast
import itertools
import linecache
import types

import pytest

from taskgraph.core.tasks import syntax
from taskgraph.core.tasks.syntax import PYTHON, code_with, digest_of_code, digest_of_tree, is_edited, python_of

NUMBERS = itertools.count()
EVERYTHING = '''
import functools

@functools.cache
def f(a: int, /, b=2, *rest, c: "str" = u"x", **more) -> list[int]:
    """A docstring.

    It is indented.
    """
    total: float = -1.5e3 + 2j + 10**30 + 0x10
    text = f"{a!r:>{b}} {c=} {{}}" "é\\N{EM DASH}" f"{total:.2f}{''}"
    match [one for one in rest if one in {1, 2}], {key: value for key, value in more.items()}:
        case [first, *_], {"key": str() as value} if first:
            return lambda x=value: (x for _ in range(first))
        case None | True:
            del text
    try:
        from os import path as p
        with open(p) as file, file:
            assert (n := file[1:2, ...]), b"\\xff"
    except* (OSError, ValueError) as error:
        raise KeyError from error

    class Local(dict, metaclass=type):
        size: int = 3

        async def run(self):
            return [await one async for one in self]

    return Local
'''


@pytest.fixture
def load(tmp_path):
    def run(source, path=None):
        path = path or tmp_path / f"module{next(NUMBERS)}.py"
        path.write_text(source, encoding="utf-8")
        exec(compile(source, path, "exec", dont_inherit=True), names := {})
        return types.SimpleNamespace(**names, path=path)

    return run


def test_the_digests_that_checkpoints_store_are_the_same_in_every_python(load):
    module = load(EVERYTHING)
    assert digest_of_code(module.f.__wrapped__.__code__) == "a98d04b59f97f877846e09a70881471e"
    assert digest_of_tree(ast.parse(EVERYTHING)) == "ad82ef8f393a6e883f45e97392f22165"


@pytest.mark.parametrize(
    "source",
    [
        "# a comment\n\n\ndef f(x, y=1):\n    z = (x +\n         y)  # another\n    return z",
        "def same(f): return f\n@same\n@same\ndef f(x, y=1):\n    z = x + y\n    return z",
        "def f(x: int, y: float = 2) -> float:\n    z: float = x + y\n    return z",
        "def g(x, y=1):\n    z = x + y\n    return z\nf = g",
    ],
)
def test_comments_positions_and_what_is_not_part_of_the_code_do_not_count(load, source):
    plain = load("def f(x, y=1):\n    z = x + y\n    return z")
    assert digest_of_code(load(source).f.__code__) == digest_of_code(plain.f.__code__)


def test_any_edit_counts(load):
    bodies = (
        *("x", "y", "x + y", "y + x", "x - y", "0", "0.0", "-0.0", "False", "None", "''", "b''", "'0'", "()", "[]"),
        *("x in {1, 2}", "x in {1, 3}", "f'{x}'", "f'{x!r}'", "f'{x:1}'", "f'{x} '", "x[:1]", "x[1:]", "x[::1]"),
        *("x(y)", "x(*y)", "x(**y)", "x(y=y)", "{x: y}", "{**y}", "[x, [y]]", "[[x], y]", "lambda z=1: z"),
        *("lambda z=2: z", "[z for z in x]", "[z for z in x if z]", "(z for z in x)", "(z for z in y)"),
    )
    sources = [f"def f(x, y): return {body}" for body in bodies]
    sources += [f"def f({given}): return x" for given in ("y, x", "x, *y", "x, **y", "x, *, y", "x, /, y")]
    sources += ["async def f(x, y): return x", "def f(x, y): return z", "def g(z):\n def f(x, y): return z\n return f"]
    modules = [load(source) for source in sources]
    digests = {digest_of_code((one.g(1) if hasattr(one, "g") else one.f).__code__) for one in modules}
    assert len(digests) == len(sources) and not any(map(python_of, digests))


def test_each_of_several_lambdas_on_a_line_has_its_own_digest(load):
    texts = "lambda: 1", "lambda: 2", "lambda x: x + 1", "lambda x: lambda: 3", "lambda x=lambda: 4: x"
    together = load(f"fs = {', '.join(texts)}\nfs += fs[3](0), fs[4](), *[lambda: 5 for _ in 'a']").fs
    alone = [load(f"f = {text}").f for text in (*texts, "lambda: 3", "lambda: 4", "lambda: 5")]
    assert [digest_of_code(one.__code__) for one in together] == [digest_of_code(one.__code__) for one in alone]


def test_a_file_that_was_edited_after_its_import_does_not_count_as_the_loaded_code(load):
    old, new = "def f(): return 1\ndef g(): return 2\n", "\ndef f(): return 1\ndef g(): return 3\n"
    module, unedited = load(old), load(old)
    module.path.write_text(new)
    assert digest_of_code(module.f.__code__) == digest_of_code(unedited.f.__code__)
    assert python_of(digest_of_code(module.g.__code__)) == PYTHON


def test_the_first_text_of_a_file_serves_its_code_and_a_later_one_that_of_a_reload(load):
    old, new = "def f(): return 1\n", "def f(): return 2\n"
    first = load(old)
    syntax.remember(str(first.path))
    linecache.getlines(str(first.path))
    second = load(new, first.path)
    digests = [digest_of_code(one.f.__code__) for one in (first, second, load(old), load(new))]
    assert digests[:2] == digests[2:] and digests[0] != digests[1]


def test_a_cell_of_a_notebook_has_the_digests_of_a_file(load, monkeypatch):
    cell, names = "import os\ndef f(): return os.getpid()\n", {}
    monkeypatch.setitem(linecache.cache, "<cell 1>", (len(cell), None, cell.splitlines(keepends=True), "<cell 1>"))
    for statement in ast.parse(cell).body:
        exec(compile(ast.Module([statement], []), "<cell 1>", "exec", dont_inherit=True), names)
    assert digest_of_code(names["f"].__code__) == digest_of_code(load(cell).f.__code__)


def test_code_without_source_has_the_digest_of_its_bytecode():
    def rewritten_by_pytest(x):
        assert x == 1

    texts = "lambda x: x in {1, 2}", "\n\nlambda x: x in {1, 2}", "lambda x: x in {1, 3}"
    one, same, other = (digest_of_code(eval(text).__code__) for text in texts)
    assert one == same and is_edited(one, other)
    assert python_of(one) == python_of(digest_of_code(rewritten_by_pytest.__code__)) == PYTHON
    assert not is_edited(one.replace(PYTHON, "3.10"), other)


def test_a_long_sum_has_a_digest(load):
    assert not python_of(digest_of_code(load(f"def f(x): return {' + '.join('x' * 400)}").f.__code__))


def test_code_is_found_again_by_its_digest(load):
    module = load("def make(a): return [lambda: a + 1, lambda: a + 2]")
    for code in (one.__code__ for one in module.make(1)):
        assert code_with(digest_of_code(code), code.co_filename, code.co_qualname) == code
    assert code_with("0" * 32, code.co_filename, code.co_qualname) is None
