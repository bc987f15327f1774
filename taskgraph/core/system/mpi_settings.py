"""The settings of Open MPI that are in effect: those of its files, of the environment and of a command line.

Asking Open MPI would take a process on each rank, or start the library before we have chosen its settings. So this
module reads the same files, in the same order:
https://github.com/open-mpi/ompi/blob/v5.0.9/opal/mca/base/mca_base_var.c

The result has the form of an environment. Open MPI's own variables ``OMPI_MCA_SOURCE_*`` name the files.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path

MCA = "OMPI_MCA_"
ULFM_SETTINGS = "share/openmpi/amca-param-sets/ft-mpi"
"""A build without ULFM lacks this file."""
_SOURCE = "OMPI_MCA_SOURCE_"
_OF_SITE = "openmpi-mca-params.conf"
_OVERRIDE = "openmpi-mca-params-override.conf"
_COMMENT = re.compile(r"^\s*(?:(?:#|//)[^\n]*|/\*.*?\*/)", re.MULTILINE | re.DOTALL)
_ASSIGNMENT = re.compile(
    r"""^[ \t]*(\w+)[ \t]*=(.*)                                  # name = value
    | (?<!\S) (?: --?(?:prte)?mca[ \t]+(\w+)[ \t]+               # --mca name value, as in a file of --tune
                | --?x[ \t]+OMPI_MCA_(\w+)[ \t]*=[ \t]*          # -x OMPI_MCA_name=value
              ) ("[^"\n]*"|'[^'\n]*'|\S+)""",
    re.MULTILINE | re.VERBOSE,
)
_OPTION = re.compile(r"--?(?:[go]|prte)?mca")
_TUNE_OPTION = re.compile(r"--?(?:tune|am|amca)")
_PATH = re.compile(rb"(?<=\0)/[ -~]*etc[ -~]*(?=\0)")


def effective(environ: Mapping[str, str], options: Sequence[str] = (), mpirun: str | None = None) -> dict[str, str]:
    """Return an environment with a variable for each setting that Open MPI will have.

    Parameters
    ----------
    options, mpirun
        The options and the path of the launcher, if that has yet to start. In a rank the environment tells all.
    """
    given = {**environ, **of_options(options)}
    site = site_directory(given, mpirun)
    usual = [*_user_files(given), *([site / _OF_SITE] if site else [])]
    chosen = given.get(f"{MCA}mca_base_param_files") or given.get(f"{MCA}mca_param_files")
    files = tune_files(given) + (list(map(Path, chosen.split(","))) if chosen else usual)
    settings: dict[str, str] = {}
    for file in reversed(files):
        settings |= of_file(file)
    for name in settings.keys() & given.keys():  # mpirun copies what the files say into the environment of its ranks
        if settings.get(name) != given[name]:
            settings.pop(name.replace(MCA, _SOURCE, 1), None)
    return settings | given | (of_file(site / _OVERRIDE) if site else {})


def _user_files(environ: Mapping[str, str]) -> list[Path]:
    """Return the files whose settings ``mpirun`` passes on to the ranks, the strongest first."""
    of_module = [Path(environ["OMPIHOME"], "etc", _OF_SITE)] if "OMPIHOME" in environ else []
    return [Path(environ.get("HOME", "~"), ".openmpi/mca-params.conf").expanduser(), *of_module]


def tune_files(settings: Mapping[str, str]) -> list[Path]:
    """Return the files of ``--tune`` and ``--am``, given an environment that includes `of_options`."""
    names = ",".join(settings.get(f"{MCA}mca_base_{kind}_file_prefix", "") for kind in ("envar", "param"))
    return [Path(name) for name in names.split(",") if name]


def has_libfabric(environ: Mapping[str, str], mpirun: str | None = None) -> bool:
    """Return whether Open MPI may have been built with libfabric. The answer is True if its files are not found."""
    for library in _core_libraries(*_locations(environ, mpirun)):
        with suppress(OSError):
            return any(library.parent.glob("openmpi*/mca_*_ofi.so")) or b"libfabric.so" in library.read_bytes()
    return True


def described(name: str, settings: Mapping[str, str]) -> str:
    """Return a setting for a message, with the file that it comes from."""
    file = settings.get(_SOURCE + name, "").removeprefix("file:")
    return f"{name} {settings[MCA + name]}" + (f" (set in {file})" if file else "")


def selects(setting: str, component: str) -> bool:
    """Return whether a list of Open MPI's components, such as ``sm,self`` or ``^tcp``, admits one."""
    return not setting or (component in setting.removeprefix("^").split(",")) != setting.startswith("^")


def site_directory(environ: Mapping[str, str], mpirun: str | None = None) -> Path | None:
    """Return the directory with the settings of the installation, or None if it is not found."""
    if "OPAL_SYSCONFDIR" in environ:
        return Path(environ["OPAL_SYSCONFDIR"])
    return _search(*_locations(environ, mpirun))


def _locations(environ: Mapping[str, str], mpirun: str | None) -> tuple[tuple[Path, ...], tuple[Path, ...]]:
    """Return the possible prefixes of the installation, and its possible directories of libraries."""
    libraries = [environ.get("OMPI_LIBDIR_LOC")]
    prefixes = [environ.get("OPAL_PREFIX"), mpirun and os.path.dirname(os.path.dirname(os.path.realpath(mpirun)))]
    return tuple(map(Path, filter(None, prefixes))), tuple(map(Path, filter(None, libraries)))


def _core_libraries(prefixes: Sequence[Path], library_directories: Sequence[Path]) -> Iterator[Path]:
    places = [*library_directories, *(one for prefix in prefixes for one in prefix.glob("lib*"))]
    places += [one for prefix in prefixes for one in prefix.glob("lib/*-linux-gnu")]
    return (found for place in places for found in place.glob("libopen-pal.so.*"))


@cache
def _search(prefixes: Sequence[Path], library_directories: Sequence[Path]) -> Path | None:
    for prefix in (*prefixes, *(directory.parent for directory in library_directories)):
        if os.path.exists(prefix / "etc" / _OF_SITE):
            return prefix / "etc"
    # Distributions choose another place, such as /etc/openmpi. It is among the strings of this library.
    for library in _core_libraries(prefixes, library_directories):
        with suppress(OSError):
            named = map(os.fsdecode, _PATH.findall(library.read_bytes()))
            return next((Path(one) for one in named if os.path.exists(os.path.join(one, _OF_SITE))), None)
    return None


def of_options(options: Sequence[str]) -> dict[str, str]:
    """Return the settings on a command line of ``mpirun``, as variables."""
    found, tuned = {}, []
    for option, first, second in zip(options, [*options[1:], ""], [*options[2:], "", ""], strict=False):
        name, _, value = option.partition("=")
        if _OPTION.fullmatch(option):
            found[MCA + first] = second
        elif option == "-x" and first.startswith(MCA) and "=" in first:
            found.update([first.partition("=")[::2]])
        elif _TUNE_OPTION.fullmatch(name):
            tuned.append(value or first)
    return found | ({f"{MCA}mca_base_envar_file_prefix": ",".join(tuned)} if tuned else {})


def of_file(file: Path) -> dict[str, str]:
    """Return the settings in a parameter file, as variables. Only values in the form of an option lose their quotes."""
    try:
        text = _COMMENT.sub("", file.read_text(encoding="utf-8", errors="replace"))
    except OSError:
        return {}
    values = {
        name or option or variable: value.strip() if name else quoted.strip("\"'")
        for name, value, option, variable, quoted in _ASSIGNMENT.findall(text)
    }
    return {MCA + name: value for name, value in values.items()} | {_SOURCE + name: f"file:{file}" for name in values}
