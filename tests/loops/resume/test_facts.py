"""The facts of a verdict change with the source and the inputs, and not with the batch job."""

from __future__ import annotations

from taskgraph.core.protocol.verdict import changes
from taskgraph.loops.resume.facts import files_among, of_command, of_files


def test_a_copy_in_the_directory_of_another_batch_job_is_the_same_input():
    def facts(job):
        environ, path = {"SLURM_TMPDIR": f"/local/{job}"}, f"/local/{job}/data"
        command = of_command(["python", "fit.py", f"--data={path}"], 4, environ)
        return {**command, **of_files({path: f"99 bytes at {job}"}, environ)}

    assert facts(7) == facts(8)
    assert files_among(facts(7), {"SLURM_TMPDIR": "/local/8"}) == ["/local/8/data"]


def test_another_script_argument_or_number_of_ranks_is_a_change():
    first = of_command(["python", "fit.py", "1"], 4, {})
    assert not changes(first, of_command(["python3", "-u", "./fit.py", "1"], 4, {}))
    for words in (["other.py", "1"], ["fit.py", "2"]):
        assert changes(first, of_command(["python", *words], 4, {})) == "the command line has changed"
    assert changes(first, of_command(["python", "fit.py", "1"], 2, {})) == "the number of ranks has changed"


def test_only_the_variables_that_the_source_names_are_facts(tmp_path):
    (tmp_path / "fit.py").write_text("rate = os.environ.get('RATE')")
    unset, other, named = (of_files({f"{tmp_path}/fit.py": "0"}, env) for env in ({}, {"OTHER": "1"}, {"RATE": "1"}))
    assert unset == other != named
