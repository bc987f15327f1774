"""Lists of hosts as people write them, and the launch lines that follow."""

import socket

import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.cli.main import main
from taskgraph.core.system.memory import available_memory
from taskgraph.errors import UsageError
from taskgraph.launch.hostfile import HostOptions, parse_hostfile
from taskgraph.launch.hosts import keeping_last

HERE = socket.gethostname()


@pytest.mark.parametrize(
    ("text", "slots"),
    [
        ("a\nb\n", {"a": 8, "b": 8}),
        ("a\nb\na\nb\na\n", {"a": 3, "b": 2}),
        ("# rack 1\r\n\r\n\ta\tslots=2  # old\r\nb slots = 4 max_slots=9\r\n", {"a": 2, "b": 4}),
        ("a:2\n10.0.0.7:3\na:1\nme@c.example max-slots=5", {"a": 3, "10.0.0.7": 3, "me@c.example": 5}),
        ("a slots=0\nb:1", {"b": 1}),
    ],
)
def test_a_hostfile_is_read_as_people_save_it(text, slots):
    assert parse_hostfile(text, 8) == slots


@pytest.mark.parametrize("line", ["a slots=two", "a b", "a:x", "-oProxyCommand=x", "a;b"])
def test_a_line_that_is_no_host_is_named(line):
    with pytest.raises(UsageError, match=f"line 2 of the hostfile has '{line}'.*write something like"):
        parse_hostfile(f"ok\n{line}\n", 1)


@given(st.text("ab1 :=#\t\r\nslot.-"))
def test_any_text_gives_hosts_or_an_error_of_ours(text):
    try:
        slots = parse_hostfile(text, 2)
    except UsageError:
        return
    assert all(host.split() == [host] and count > 0 for host, count in slots.items())


def test_host_chooses_among_the_hosts_of_a_file(tmp_path):
    (tmp_path / "hosts").write_text("\ufeffa:4\nb:4\nc:4\n")
    listed = HostOptions.split(["--quiet", f"--hostfile={tmp_path}/hosts", "-H", "c, a:2"])
    assert (listed.read(1), listed.others) == ({"c": 4, "a": 2}, ["--quiet"])


def test_a_hostfile_that_is_spoiled_while_the_job_runs_leaves_its_hosts_as_they_were(tmp_path, caplog):
    (tmp_path / "hosts").write_text("a:4")
    read = keeping_last(lambda: HostOptions.split(["-f", f"{tmp_path}/hosts"]).read(1))
    (tmp_path / "hosts").write_text("a:4 b:4")
    assert read() == read() == {"a": 4}
    assert caplog.text.count("line 1 of") == 1


@pytest.mark.parametrize(
    ("words", "hosts", "ranks"),
    [
        ([], f"{HERE}:2,b:2,c:2", 6),
        (["-n", "3"], f"{HERE}:2,b:1", 3),
        (["-n", "3", "--map-by", "node"], f"{HERE}:1,b:1,c:1", 3),
        (["--spare-hosts", "1"], f"{HERE}:2,b:2", 4),
        (["--spare-hosts", "b"], f"{HERE}:2,c:2", 4),
    ],
)
def test_the_launcher_is_told_the_ranks_of_each_host(words, hosts, ranks):
    done = CliRunner().invoke(main, ["run", "--dry-run", "--host", f"{HERE}:2,b:2,c:2", *words, "d.py"])
    assert f" {hosts} " in done.output and f" -n {ranks} " in done.output, done.output


@pytest.mark.parametrize("spares", ["2", "x", HERE])
def test_spare_hosts_that_the_job_does_not_have_are_refused(spares):
    done = CliRunner().invoke(main, ["run", "--dry-run", "--host", f"{HERE},b", "--spare-hosts", spares, "d.py"])
    assert done.exit_code and f"--spare-hosts {spares} does not match the job's hosts ({HERE}, b" in done.output


def test_a_list_with_only_this_machine_needs_no_tcp():
    words = ["--host", "localhost:2", "--stop-after", "1:00:00", "--checkpoint", "kept", "d.py"]
    line = CliRunner().invoke(main, ["run", "--dry-run", *words], env={"TASKGRAPH_CHECKPOINT": None}).stdout
    assert "usnic,tcp" in line and "-x TASKGRAPH_CHECKPOINT" in line


def test_the_limit_of_a_batch_job_bounds_the_memory_that_is_available(tmp_path):
    (tmp_path / "cgroup").write_text("0::/job/step\n")
    for group, limit in (("job", "1000"), ("job/step", "max")):
        (tmp_path / group).mkdir()
        (tmp_path / group / "memory.max").write_text(limit)
        (tmp_path / group / "memory.stat").write_text("anon 300\nfile 500\nshmem 100\n")
    assert available_memory(tmp_path / "cgroup", tmp_path) == 600
    (tmp_path / "job" / "memory.high").write_text("900")
    assert available_memory(tmp_path / "cgroup", tmp_path) == 500


@pytest.mark.parametrize(
    ("variable", "text"),
    [
        ("PBS_NODEFILE", f"{HERE}\n{HERE}\nb.cluster\n"),
        ("PE_HOSTFILE", f"{HERE} 2 all.q@{HERE} UNDEFINED\nb.cluster 1 all.q@b.cluster UNDEFINED\n"),
        ("OMPI_MCA_orte_default_hostfile", f"{HERE} slots=2\nb.cluster slots=1\n"),
        ("LSB_MCPU_HOSTS", f"{HERE} 2 b.cluster 1 "),
    ],
)
def test_the_hosts_of_a_batch_system_are_used_and_a_dry_run_says_where_they_come_from(tmp_path, variable, text):
    (tmp_path / "hosts").write_text(text)
    value = text if variable.startswith("LSB") else str(tmp_path / "hosts")
    done = CliRunner().invoke(main, ["run", "--dry-run", "d.py"], env={variable: value})
    assert f" {HERE}:2,b.cluster:1 " in done.stdout and " -n 3 " in done.stdout, done.output
    assert f"b.cluster: 1 rank on 1 slot, from {variable}" in done.stderr
