"""The adapter of JAX fits the installed release. CI runs this with the newest one."""

from __future__ import annotations

import pytest

from tests.helpers.graph_programs import Program

pytest.importorskip("jax")


def test_a_graph_is_resumed_with_its_arrays_their_devices_and_its_keys(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    program = Program(
        """
        self.placed, self.weak = (jax.device_put(one, jax.devices()[0]) for one in (np.arange(3.0) + self.id, 0.5))
        self.free, self.key, self.add = jax.numpy.ones(3), jax.random.key(self.id), jax.jit(lambda x, y: x + y)
        """,
        """
        self.placed, self.weak, self.free = self.add(self.placed, self.free), self.weak + 1, self.free + self.free
        self.key = jax.random.wrap_key_data(np.asarray(jax.random.key_data(self.key)) + 1)
        assert self.placed.committed and self.weak.weak_type and not self.free.committed
        return np.sum(np.asarray(self.placed)) + float(self.weak) + np.asarray(jax.random.key_data(self.key)).sum()
        """,
        "import jax",
    )
    assert program.resumed() == program.plain()
