"""The records of earlier releases have today's form once they are read. `tests/test_released.py` resumes real ones."""

from __future__ import annotations

from dataclasses import replace

from taskgraph.core.protocol.checkpoints import Manifest
from taskgraph.core.protocol.job_facts import JobFacts
from taskgraph.core.protocol.summary import Summary
from tests.helpers.checkpointed import manifest_of


def test_a_manifest_without_facts_gets_none_when_it_is_written_again():
    old = Manifest.decode(manifest_of().encode())
    assert not old.facts.are_recorded and b'"facts":null' in old.encode()
    assert Manifest.decode(replace(old, facts=JobFacts()).encode()).facts.are_recorded


def test_an_origin_without_its_launch_has_the_arguments_of_its_command():
    origin = Summary.decode(Summary(origin={"source": {}, "command": ["/home", "-n", "3"]}).encode()).origin
    assert (origin["launch"], origin["temporary"]) == ({"arguments": ["-n", "3"]}, {})
    assert Summary.decode(Summary().encode()).origin == {}
