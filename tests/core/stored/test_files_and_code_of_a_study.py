"""What a repeated script must not lose or overlook: generated code, logs, mapped arrays, and a signal between jobs."""

import pytest

from tests.core.checkpoints.test_stale_results import COMPUTED, RETURNED, VERSION, WITH_GAIN_5, Study

pytestmark = pytest.mark.slow


@pytest.fixture
def study(forked, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Study(forked, tmp_path)


# ---- generated code ----

MAKE = "def make(text, **names): exec(text, names); return names['gain']\n"
GENERATED = {
    "exec": {"before": MAKE + "gain = make('def gain(): return GAIN')", "gain": "gain()"},
    "its variable": {"before": "gain = eval('lambda: k', {'k': GAIN})", "gain": "gain()"},
    "its helper": {"before": MAKE + "gain = make('def k(): return GAIN\\ndef gain(): return k()')", "gain": "gain()"},
    "wrapped": {"before": MAKE + "gain = np.vectorize(make('def gain(x): return GAIN'))", "gain": "gain(0)"},
    "in an object": {"before": MAKE + "args.laws = [make('def gain(): return GAIN')] * 40", "gain": "args.laws[0]()"},
    "lambdify": {"before": "import sympy; x = sympy.Dummy(); gain = sympy.lambdify(x, GAIN * x)", "gain": "gain(1)"},
}


@pytest.mark.parametrize("form", GENERATED)
def test_a_version_does_not_vouch_for_a_generated_function(study, form):
    if form == "lambdify":
        pytest.importorskip("sympy")
    for gain, end, outcome in [("1", "", COMPUTED), ("1", "'an edit'", RETURNED), ("5", "", WITH_GAIN_5)]:
        study.write(**{name: text.replace("GAIN", gain) for name, text in GENERATED[form].items()}, end=end)
        assert study(**VERSION) == outcome
