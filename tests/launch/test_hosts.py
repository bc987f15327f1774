"""When a host that is reached through ssh counts as lost."""

import os
import shutil
import socket

import pytest

from taskgraph.launch.supervisor.launch import Launch


@pytest.mark.skipif(shutil.which("ssh") is None, reason="needs ssh")
def test_a_host_that_is_too_busy_for_a_login_is_not_lost_but_one_that_refuses_is(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as busy, socket.socket() as gone:
        gone.bind(("127.0.0.1", 0))
        config = tmp_path / "config"
        config.write_text(
            "HostName 127.0.0.1\nConnectTimeout 1\n"
            f"Host busy\nPort {busy.getsockname()[1]}\nHost gone\nPort {gone.getsockname()[1]}\n"
        )
        options = ["--host", "busy,gone", "--prtemca", "plm_ssh_agent", f"ssh -F {config}"]
        launch = Launch(program=["true"], environ={"PATH": os.environ["PATH"]}, options=options)
        assert not launch.has_lost(["busy"], are_busy=True)
        assert launch.has_lost(["busy", "gone"], are_busy=True)
        assert launch.has_lost(["busy"], are_busy=False), "no relaunch could start ranks there"
