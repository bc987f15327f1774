"""Messages and records name a text, and show it only if it is a path without a login."""

from __future__ import annotations

import sys

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

import taskgraph as tg
from taskgraph import texts
from taskgraph.cli.main import main
from taskgraph.core.checkpoints.inputs import describe, differences
from taskgraph.core.system.driver_source import shown_command
from tests.helpers.jobs import job_of
from tests.helpers.program_runs import end_program
from tests.helpers.scripts import run, stopped_and_resumed, write

SECRETS = [
    "tok-SECRET-1234",
    'it\'s a "SECRET"',
    "/wJalrXUtnFEMI/K7MDENG/SECRET1PxRfiCYEXAMPL",
    "dXNlcjSECRETwYXNz==",
    "-pSECRET",
    "https://hooks.example.org/T0/SECRET",
    "sftp://me:SECRET@host/data.csv",
    "az://results/study?sig=SECRET",
]
PATHS = ["/scratch/me/data", "../in", "~/data", "data/train.csv", "$TMPDIR/images", "s3://bucket/study"]


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("abfs://results@account.dfs.core.windows.net/me", None),
        ("sftp://me@host:22/a@b", None),
        ("sftp://[::1]:22/a@b", None),
        ("/data/a:b@c", None),
        ("sftp://me:ab@SECRET@host/a@b", "sftp://host/a@b"),
        ("sftp://me:a SECRET@host/path", "sftp://host/path"),
        ("s3://key:SECRET/with/slashes@bucket/path", "s3://bucket/path"),
        ("simplecache::ftp://me:SECRET@host/path", "simplecache::ftp://host/path"),
        ("https://SECRET@host/path", "https://host/path"),
        ("az://results/study?sv=1&sig=SECRET", "az://results/study"),
        ("sftp:/me:SECRET@host/path", "sftp:/host/path"),
    ],
)
def test_a_url_loses_its_password_and_still_names_its_place(url, expected):
    assert texts.without_login(url) == (expected or url)


@pytest.mark.parametrize("secret", SECRETS)
def test_a_text_is_neither_shown_nor_recorded(secret):
    words, value = ["--key", secret, f"--key={secret}"], repr(["me", secret, secret.encode()])
    assert "SECRET" not in f"{texts.recorded(value)} {texts.recorded_words(words)}"
    assert texts.shown(value) == "[<a text>, <a text>, <a text>]"
    assert texts.shown_words(words) == ["--key", "<a text>", "--key=<a text>"]


@pytest.mark.parametrize("path", PATHS)
def test_paths_numbers_and_options_are_shown(path):
    words = ["-n", "4", "--rate=1e-3", "--data", path, f"out={path}"]
    assert texts.shown_words(words) == words
    assert texts.shown(repr([path, 0.5])) == repr([path, 0.5])


@given(st.lists(st.text()))
def test_a_record_of_an_earlier_release_equals_one_of_today(words):
    assert texts.recorded_words(texts.recorded_words(words)) == texts.recorded_words(words)
    assert texts.recorded(texts.recorded(repr(words))) == texts.recorded(repr(words))


def test_a_difference_names_the_text_that_has_changed():
    old, new = (describe({"login": ("me", key), "rate": 1}) for key in ("SECRET-1", "SECRET-2"))
    assert differences(old, new) == ["inputs['login'] is (<a text>, <another text>) and was (<a text>, <a text>)"]


def test_an_advised_command_keeps_its_program():
    command = ["python", "-u", "-m", "study.fit", "--key"]
    assert shown_command([*command, "SECRET"]) == [*command, "<a text>"]


def test_errors_and_commands_show_no_password():
    url = "nowhere://me:ab@SECRET@host/study"
    with pytest.raises(tg.TaskgraphError, match="nowhere://host/study") as raised:
        tg.load_checkpoint(url)
    assert "SECRET" not in f"{raised.value} {raised.value.__cause__}"
    printed = CliRunner().invoke(main, ["checkpoint", "list", "memory://me:SECRET@host/study"]).output
    assert "has no checkpoints" in printed and "SECRET" not in printed


def test_a_graph_compares_texts_that_it_does_not_store(tmp_path, monkeypatch, caplog, capfd):
    def start(name, key, epochs, **options):
        end_program()
        monkeypatch.setattr(sys, "argv", ["driver.py", "--key", key])
        return job_of(
            lambda ctx, epoch: ctx.compose(lambda ins, outs: None), epochs=epochs, checkpoint=tmp_path / name, **options
        ).start()

    for key in "SECRET-1", "SECRET-1":
        start("command", key, 2, resume="idempotent")
    assert "the command line" not in caplog.text
    start("command", "SECRET-2", 2, resume="idempotent")
    assert "the command line is '--key <another text>' and was '--key <a text>'" in caplog.text
    start("inputs", "", 2, inputs={"key": "SECRET-1"})
    start("inputs", "", 4, inputs={"key": "SECRET-2"})
    printed = caplog.text + capfd.readouterr().err
    assert "inputs['key'] is <another text> and was <a text>" in printed and "SECRET" not in printed
    assert not [path for path in tmp_path.rglob("*") if path.is_file() and b"SECRET" in path.read_bytes()]


_SETUP = """
        token, run = os.environ["API_TOKEN"], os.urandom(8).hex()
        headers, login, seen = {"Authorization": f"Bearer {token}"}, ("me", token), []
"""
_STEP = """
            seen.append(run)
            if step == 3 and "JOB_STOPS" in os.environ:
                os.kill(os.getpid(), signal.SIGUSR1)
            time.sleep(0.2 if step >= 3 and "JOB_STOPS" in os.environ else 0)
        print(token, headers["Authorization"], login[1], len(set(seen)))
"""
_LOOPS = {
    "steps": f"\n    def main():{_SETUP}        for step in tg.steps(30):{_STEP}    main()",
    "run": f"\n    def main(comm):{_SETUP}        for step in comm.steps(30):{_STEP}    tg.run(main, name='job')",
}


@pytest.mark.parametrize("kind", _LOOPS)
def test_a_resumed_loop_uses_a_renewed_token_and_shows_neither(tmp_path, kind):
    script, old, new = write(tmp_path, _LOOPS[kind]), {"API_TOKEN": "SECRET-OLD"}, {"API_TOKEN": "SECRET-NEW"}
    first, second = stopped_and_resumed(script, env=old, then=new)
    assert second.stdout == "SECRET-NEW Bearer SECRET-NEW SECRET-NEW 1\n", "the random name of the run stays"
    assert "token begins as <another text>" in second.stderr
    listed = CliRunner().invoke(main, ["checkpoint", "show", str(tmp_path / "saved"), "--task", "0"]).output
    assert "task 0" in listed and "SECRET" not in first.stderr + second.stderr + listed


@pytest.mark.soak
def test_a_loop_names_a_token_on_its_command_line(tmp_path):
    script = write(tmp_path, _LOOPS["steps"].replace('os.environ["API_TOKEN"]', "sys.argv[2]"))
    options = {"ranks": None, "checkpoint": "saved"}
    assert run(script, "--key", "SECRET-OLD", env={"JOB_STOPS": ""}, **options).status == 75
    refused = run(script, "--key", "SECRET-NEW", **options)
    assert "arguments are '--key <another text>'" in refused.stderr and "SECRET" not in refused.stderr
    resumed = run(script, "--key", "SECRET-NEW", resume="changed", **options)
    assert resumed.stdout.startswith("SECRET-NEW Bearer SECRET-NEW") and "SECRET" not in resumed.stderr
