"""Predict, when taskgraph is imported, whether the script is going to resume a job.

A script's setup code may delete or overwrite the output files of the job that it then resumes, so these files have to
be preserved from the start. But the job's options are not known until the script reaches its loop. If no journal of
output files shows that there was an earlier run, this module guesses from the environment, the script's source text,
and the checkpoint directories that they name.
"""

from __future__ import annotations

import os
import re
import sys
import traceback
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from enum import IntEnum, auto
from pathlib import Path

from taskgraph.config import from_environment
from taskgraph.core.stored.default_entry import entries_of_script
from taskgraph.core.system.driver_source import shown_config, shows_steps
from taskgraph.core.system.host_answers import once_on_host
from taskgraph.core.system.origin import is_of_program, own_work
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.errors import TaskgraphError

_USES_STEPS = re.compile(r"\b(tg|taskgraph)\.(steps|protect)\b|from taskgraph import .*\b(steps|protect)\b")
_USES_OTHERS = re.compile(r"\b(tg|taskgraph)\.(run|Job)\b|from taskgraph import .*\b(run|Job)\b")
_CHECKPOINT = re.compile(r"""\bcheckpoint=(?!False)(?:["']([^"'\\]+)["']\s*[,)])?""")


class Outlook(IntEnum):
    """Whether a launch starts from scratch or resumes a job, in increasing order of likelihood of a resume."""

    STARTS = auto()
    MAY_RESUME = auto()
    RESUMES = auto()


def outlook(environ: Mapping[str, str], *, is_child: bool) -> Outlook:
    """Predict whether this launch resumes a job. A first launch, the usual case, costs only a scan of the source.

    `is_child` is True if a rank has started this process, which has then inherited the rank's environment variables.
    """
    attempt = SupervisedAttempt.of(from_environment("supervised", environ))
    with own_work():
        if attempt is not None and attempt.has_state and not is_child:
            return Outlook.RESUMES
        text = _importing_source()
        uses_steps = _USES_STEPS.search(text) is not None

        def shows_loop() -> bool:
            return uses_steps or (not _USES_OTHERS.search(text) and shows_steps(sys.orig_argv))

        if attempt is not None and attempt.number and shows_loop():
            return Outlook.RESUMES
        if from_environment("resume", environ) == "never":
            return Outlook.STARTS
        places = _places(text, environ)
        if not any(map(_has_entries, places)):
            return Outlook.MAY_RESUME if uses_steps and any(map(_is_unknown, places)) else Outlook.STARTS
        return _outlook_from_checkpoints(environ) if shows_loop() else Outlook.STARTS


def may_continue_graph(environ: Mapping[str, str]) -> bool:
    """Return whether the calling program may be the driver of a graph that is being relaunched or resumed."""
    attempt, text = SupervisedAttempt.of(from_environment("supervised", environ)), _importing_source()
    if _USES_STEPS.search(text):
        return False
    is_relaunch = attempt is not None and attempt.number > 0
    return is_relaunch or any(_is_unknown(place) or _has_entries(place) for place in _places(text, environ))


def _places(text: str, environ: Mapping[str, str]) -> list[str]:
    """Return the checkpoint locations in the source `text` and the environment. A computed one is an empty string."""
    given = [*_CHECKPOINT.findall(text), *filter(None, [from_environment("checkpoint", environ)])]
    return given or ["" for _ in entries_of_script()]  # only the job finds out which entry is its own


def _is_unknown(place: str) -> bool:
    """Return whether a checkpoint location cannot be inspected here: the program computes it, or it is a URL."""
    return not place or "://" in place


def is_worker() -> bool:
    """Return whether this process is a new interpreter that `multiprocessing` has started."""
    return "-c" in sys.orig_argv and any("from multiprocessing." in word for word in sys.orig_argv)


def _importing_source() -> str:
    """Return the source text of the program's modules that are on the current call stack."""
    frames = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    texts = []
    for name in {one.f_code.co_filename for one in frames if is_of_program(one.f_globals.get("__name__"))}:
        with suppress(OSError):
            texts.append(Path(name).read_text(errors="replace"))
    return "\n".join(texts)


def _has_entries(place: str) -> bool:
    def look() -> bool:
        with suppress(OSError), os.scandir(directory) as entries:
            return any(entries)
        return False

    directory = os.path.expanduser(os.path.expandvars(place))
    return os.path.isdir(directory) and once_on_host(("has entries", directory), look)


def _outlook_from_checkpoints(environ: Mapping[str, str]) -> Outlook:
    # Few programs get this far, and a process without a job, such as a worker of a pool, needs neither.
    from taskgraph.core.checkpoints.loading import ranks_of_checkpoint
    from taskgraph.core.stored.same_name import numbered

    if (config := shown_config(sys.orig_argv, environ)) is None:
        return Outlook.MAY_RESUME
    try:
        ranks = ranks_of_checkpoint(numbered(replace(config, other_ranks=True, checkpoint_timeout_s=0)))
    except TaskgraphError:  # the job itself will report the error
        return Outlook.MAY_RESUME
    return Outlook.STARTS if ranks is None else Outlook.RESUMES
