"""Keep the user's texts out of messages and records, since any of them may be a token or a password.

Rule: a text is named, and not shown, unless it is a path without a login. That holds for variables, ``inputs=``, the
environment, URLs and the command line. Numbers and the names of options are shown.

A record that later runs compare has a digest in place of each text. A message lacks even that, because a weak password
can be guessed from its digest. Stored digests must stay comparable, so the rule looks only at the text itself.
"""

from __future__ import annotations

import hashlib
import re
import shlex
from collections.abc import Iterable

_LOGIN = re.compile(
    r"""(?<=:/)(/?)(?:[^/\s]*:(?!\s)[^/\n]*@     # a user and a password, which may contain an "@"
    | [^/\s:@\[]*:(?!\d+/)[^\s@]*@)              # a password with a slash, as opposed to a port
    | (?:(?<=http://)|(?<=https://))[^/\s]*@     # a token. Elsewhere a bare name may be part of the place, as on Azure
    """,
    re.VERBOSE,
)
_QUERY = re.compile(r"""(://[^\s?]*)\?\w+=[^\s'"]*""")  # such as a signature
_PATH = re.compile(
    r"""(?:\.{0,2}|~\w*|\$\w+|(?:\w+::)*(?!http)\w+:/)/[^\s?]*   # the URL of a webhook is itself a secret
    | \.\.? | \$[A-Z_]*(?:TMPDIR|JOBFS|SCRATCH)
    | [\w./+=-]*\.(?:py|sh|txt|csv|tsv|jsonl?|ya?ml|toml|ini|cfg|in|out|dat|log|np[yz]|h5|nc|zarr|pt|pkl|parquet|gz)
    """,
    re.VERBOSE,
)
_BASE64 = re.compile(r"(?=.*[A-Z])(?=.*[a-z])(?=.*\d)[A-Za-z0-9+/=]{32,}")  # a key may begin with a slash
_OPEN_WORD = re.compile(r"--(?:[a-z][a-z0-9_.-]*)?|-[A-Za-z]?[a-z]{0,2}|[-+]?[\d.,]+(?:[eE][-+]?\d+)?|")
_ASSIGNMENT = re.compile(r"([-+]{0,2}[A-Za-z_][\w.-]*=)([^=].*)", re.DOTALL)
_LITERAL = re.compile(r"""(?<!\w)b?('(?:[^'\\]|\\.)+'|"(?:[^"\\]|\\.)+")|''""")
_DIGEST = re.compile(r"<text #[0-9a-f]{16}>")
_A_TEXT, _ANOTHER_TEXT = "<a text>", "<another text>"


def without_login(text: str) -> str:
    """Remove passwords, their users, and queries from all URLs in a text."""
    return _QUERY.sub(r"\1", _LOGIN.sub(lambda found: found[1] or "", text))


def recorded(description: str) -> str:
    """Return the ``repr`` of a value for a record: with a digest for each text in it. A second call changes nothing."""
    return _LITERAL.sub(lambda one: one[0] if not one[1] or _is_path(one[1][1:-1]) else _digest(one[0]), description)


def recorded_words(arguments: Iterable[object]) -> list[str]:
    """Do the same as `recorded` for the arguments of a command."""
    return [_recorded_word(str(word)) for word in arguments]


def shown(description: str) -> str:
    """Return the ``repr`` of a value, or its `recorded` form, for a message."""
    return _DIGEST.sub(_A_TEXT, recorded(description))


def shown_words(arguments: Iterable[object]) -> list[str]:
    """Return the arguments of a command for a message."""
    return [_DIGEST.sub(_A_TEXT, word) for word in recorded_words(arguments)]


def shown_change(old: str, new: str) -> tuple[str, str]:
    """Do the same as `shown` for two states of a value, and mark the texts that are new."""
    return _marked(recorded(old), recorded(new))


def shown_change_of_words(old: Iterable[str], new: Iterable[str]) -> tuple[str, str]:
    """Do the same as `shown_change` for the arguments of two commands."""
    old_line, new_line = (" ".join(map(_quoted, recorded_words(words))) for words in (old, new))
    return _marked(f"'{old_line}'", f"'{new_line}'")


def _marked(old: str, new: str) -> tuple[str, str]:
    is_replaced = bool(_DIGEST.search(old))
    new = _DIGEST.sub(lambda found: _ANOTHER_TEXT if is_replaced and found[0] not in old else _A_TEXT, new)
    return _DIGEST.sub(_A_TEXT, old), new


def _quoted(word: str) -> str:
    return word if _DIGEST.search(word) else shlex.quote(word)


def _recorded_word(word: str) -> str:
    name, value = found.groups() if (found := _ASSIGNMENT.fullmatch(word)) else ("", word)
    is_open = _OPEN_WORD.fullmatch(value) or _DIGEST.fullmatch(value) or value == _A_TEXT or _is_path(value)
    return word if is_open else name + _digest(value)


def _is_path(text: str) -> bool:
    return bool(_PATH.fullmatch(text)) and not _BASE64.fullmatch(text) and without_login(text) == text


def _digest(text: str) -> str:
    return f"<text #{hashlib.blake2b(text.encode(errors='surrogatepass'), digest_size=8).hexdigest()}>"
