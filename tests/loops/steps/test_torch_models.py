"""Models whose objects differ between processes resume with the result of the plain loop."""

import pytest

from tests.helpers.scripts import run, stopped_and_resumed, write

SOURCE = """
    import torch
    torch.manual_seed(0)
    x, layers = torch.randn(8, 2), [torch.nn.Linear(size, size + 1) for size in range(2, 6)]
    model = torch.nn.Sequential(torch.nn.Sequential(*layers))
    head = torch.fx.symbolic_trace(torch.nn.Sequential(torch.nn.Linear(6, 2)))
    parameters = [*model.parameters(), *head.parameters()]
    optimizer = torch.optim.Adam(parameters[:: -1 if "REVERSED" in os.environ else 1], lr=0.01)  # as from a set
    for step in tg.steps(6):
        optimizer.zero_grad()
        (head(model(x)) - x).square().mean().backward()
        optimizer.step()
        stop_at(2, step)
    say(head(model(x)).tolist())
"""


@pytest.mark.soak
@pytest.mark.torch
def test_a_traced_module_and_parameters_in_another_order(tmp_path):
    pytest.importorskip("torch")
    plain = run(write(tmp_path / "plain", SOURCE), ranks=None, env={"PLAIN": ""})
    _, resumed = stopped_and_resumed(write(tmp_path, SOURCE), then={"REVERSED": ""}, strict=1)
    assert "goes on at step 3" in resumed.stderr
    assert resumed.stdout == plain.stdout != ""


@pytest.mark.soak
@pytest.mark.torch
def test_an_edit_of_a_traced_graph_is_refused(tmp_path):
    pytest.importorskip("torch")
    edit = "torch.nn.Linear(6, 2)", "torch.nn.Linear(6, 2), torch.nn.Tanh()"
    _, resumed = stopped_and_resumed(write(tmp_path, SOURCE), edit, status=1)
    assert "edits of a traced graph cannot be restored" in resumed.stderr
