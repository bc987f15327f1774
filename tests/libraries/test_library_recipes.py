"""Recipes with other libraries give the weights of their plain loops, and keep their bits."""

import pytest

pytest.importorskip("torch")

from tests.helpers.recipe_checks import check_against_loop, check_kill, check_resume, double_precision  # noqa: F401
from tests.libraries import library_recipes


@pytest.mark.timeout(600)
@pytest.mark.filterwarnings("ignore:`gradient_checkpointing_enable` is deprecated")
@pytest.mark.parametrize(("make", "library"), library_recipes.LIBRARIES.items())
def test_a_recipe(make, library, mpirun, tmp_path):
    pytest.importorskip(library)
    check_against_loop(make, 1e-5)  # transformers computes the loss of a language model in single precision
    check_resume(make, tmp_path / "saved")
    check_kill(mpirun, library_recipes.__file__, make, tmp_path)
