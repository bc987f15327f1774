"""Ranks in Apptainer, without privileges. ``buildsystem/make-image.sh`` has made the image."""

import subprocess

import pytest
from changes import changed
from user import SITE

from tests.helpers.pages import ROOT, blocks
from tests.helpers.tutorial_study import BATCH_SCRIPT, DRIVER, IN_AN_EPOCH, assert_results_are_those_of_numpy

IMAGE = SITE / "image.sif"
APPTAINER = f"PATH=$PATH:{SITE.parent}/modules/apptainer/bin"
(RECIPE,) = (block.code for block in blocks(ROOT / "docs/running/sites.md") if "apptainer" in block.code)

pytestmark = pytest.mark.skipif(not IMAGE.exists(), reason="`make apptainer-test` sets SITE")


@pytest.fixture(autouse=True)
def with_fuse(lab, user):
    (user.directory / "image.sif").symlink_to(IMAGE)
    change = "mknod -m 666 /run/fuse c 10 229 && mount --bind /run/fuse /dev/fuse", "umount -l /dev/fuse; rm /run/fuse"
    with changed(lab, "n1", *change), changed(lab, "n2", *change), changed(lab, "n3", *change):
        yield


@pytest.mark.parametrize("option", ["", "--sharens"])
def test_with_the_recipe_the_study_survives_the_rank_that_started_keeper_and_etcd(user, option):
    *before, _ = BATCH_SCRIPT.splitlines()
    recipe = RECIPE.replace("apptainer exec", f"apptainer exec {option}")
    (user.directory / "study.sh").write_text("\n".join([*before, APPTAINER, recipe]))
    user.runs_study("n1", "with 5 ranks: this costs")


def test_without_ulfm_the_next_job_does_not_wait_for_a_death_that_a_shared_container_has_hidden(lab, user):
    """Apptainer outlives the rank that has started the container for as long as the keeper runs."""
    is_due = "'APPTAINER_SHARENS_MASTER' in os.environ and ctx.epoch == 5 and not os.path.exists('died')"
    die = f"if {is_due}: os.mkdir('died'); os.kill(os.getpid(), 9)"
    (user.directory / "study.py").write_text(
        "import os\n" + DRIVER.replace(IN_AN_EPOCH, f"{IN_AN_EPOCH}        {die}\n")
    )
    line = f"{APPTAINER}; taskgraph run --no-ulfm -n 2 -- apptainer exec --sharens image.sif python study.py 2>&1"
    assert "launching it again" in lab.run("n1", *user.shell(line), timeout_s=180)
    assert_results_are_those_of_numpy(user.directory / "results")


@pytest.mark.parametrize(
    ("launcher", "option", "said"),
    [
        ("taskgraph run -n 2 --", "--cleanenv", "NOT PROTECTED: with --cleanenv"),
        ("taskgraph run -n 1 --", "--pid", "omit --contain and --pid"),
        ("mpirun --oversubscribe -n 2", "--pid", "omit --contain and --pid"),
    ],
)
def test_a_setup_that_cannot_be_protected_says_so(lab, user, launcher, option, said):
    line = f"{APPTAINER}; {launcher} apptainer exec {option} image.sif python descent.py"
    (user.directory / "descent.py").write_text((ROOT / "examples/descent.py").read_text())
    done = subprocess.run(lab.command("n1", user.shell(line)), capture_output=True, text=True, timeout=120)
    assert said in done.stderr, done.stderr
    assert done.returncode if option == "--pid" else "[0.986635 1.964232 2.945103 3.932194]" in done.stdout, done
