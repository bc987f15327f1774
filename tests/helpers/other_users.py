"""Users that root makes for a test, and functions that run as one of them."""

from __future__ import annotations

import codecs
import os
import select
import shutil
import signal
import subprocess
import traceback
import warnings
from collections.abc import Callable
from dataclasses import dataclass

LIMIT_S = 30.0
_PATH = f"{os.environ.get('PATH', os.defpath)}:/usr/sbin:/sbin"
"""Root may have a PATH without the directories of the commands for users."""
USERADD = shutil.which("useradd", path=_PATH)
USERDEL = shutil.which("userdel", path=_PATH)


@dataclass(frozen=True, slots=True)
class User:
    """A user of this machine."""

    name: str
    uid: int

    def does(self, step: Callable[[], object]) -> str:
        """Run a function as this user, in a child, and return what it returns as text. It can import nothing new."""
        said, say = os.pipe()
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # from Python 3.12 on of a fork beside threads
            child = os.fork()
        if not child:
            _run_as(self.uid, step, say)
        os.close(say)
        with open(said, encoding="utf-8") as answer:
            ended = select.select([answer], [], [], LIMIT_S)[0]
            if not ended:
                os.kill(child, signal.SIGKILL)
            text = answer.read()
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        assert ended, f"user {self.name} was not done within {LIMIT_S} s"
        assert status == 0, text
        return text


def _run_as(uid: int, step: Callable[[], object], say: int) -> None:
    status = 1
    for encoding in ("ascii", "idna", "iso-8859-1"):
        codecs.lookup(encoding)  # Python imports them when they are first used, from where this user may have no access
    try:
        if uid != os.geteuid():
            os.setgroups([])
            os.setresgid(uid, uid, uid)
            os.setresuid(uid, uid, uid)
        os.write(say, str(step()).encode())
        status = 0
    except BaseException:
        os.write(say, traceback.format_exc().encode())
    finally:
        os._exit(status)


def add_user(name: str) -> User:
    assert USERADD is not None
    subprocess.run([USERADD, "--no-create-home", "--user-group", "--shell", "/usr/sbin/nologin", name], check=True)
    return User(name, int(subprocess.run(["id", "-u", name], check=True, capture_output=True, text=True).stdout))


def remove_user(user: User) -> None:
    assert USERDEL is not None
    subprocess.run([USERDEL, "--force", user.name], check=True)
