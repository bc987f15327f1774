"""LAMMPS is not protected: after `read_restart` it needs the fixes, dumps and computes of its input again.

Tested with 2025.07.
"""

from __future__ import annotations

from typing import Any

from taskgraph.adapters import not_protected
from taskgraph.state.register import register

_REMEDY = """\
Before the loop, write
    tg.register(
        "lammps.lammps",
        write=lambda lmp, directory: lmp.command(f"write_restart {directory}/restart"),
        read=lambda lmp, directory: lmp.commands_string(f"clear\\nread_restart {directory}/restart\\n" + SETTINGS),
        collective=True,
    )
  where SETTINGS are the commands of your input that a restart file lacks, such as its fixes"""


def _say_so(_: Any) -> None:
    not_protected("the instance of LAMMPS", "an object of class lammps.lammps, which taskgraph cannot save", _REMEDY)


register("lammps.lammps", save=_say_so, restore=lambda instance, state: None, steps_only=True)
