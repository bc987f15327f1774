"""Each recipe gives the weights of its plain loop, and keeps its bits through a stop and through a kill."""

import pytest
import torch  # noqa: F401  # it tells tests/helpers/selection.py what this file needs

from tests.helpers import recipes
from tests.helpers.recipe_checks import check_against_loop, check_kill, check_resume, double_precision  # noqa: F401
from tests.helpers.recipes import RECIPES

pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks")  # PyTorch's own optimizers cause it


@pytest.mark.parametrize("name", RECIPES)
def test_the_weights_are_those_of_the_plain_loop(name, caplog):
    check_against_loop(RECIPES[name], 1e-9)
    assert "taskgraph" not in caplog.text


@pytest.mark.soak_except(7, 11, 12)
@pytest.mark.parametrize("name", RECIPES)
def test_a_stop_and_a_resume_change_no_bit(name, tmp_path, caplog):
    check_resume(RECIPES[name], tmp_path)
    assert "edits" not in caplog.text
    assert "other values" not in caplog.text


@pytest.mark.soak
@pytest.mark.parametrize("name", RECIPES)
def test_a_kill_on_three_ranks_changes_no_bit(name, mpirun, tmp_path):
    check_kill(mpirun, recipes.__file__, RECIPES[name], tmp_path)


@pytest.mark.soak
def test_a_kill_before_the_first_snapshot_undoes_all_steps(mpirun, tmp_path):
    check_kill(mpirun, recipes.__file__, recipes.unfreezing_and_a_rate_by_hand, tmp_path, every=100)
