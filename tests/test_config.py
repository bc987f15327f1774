"""Options: where they come from, which wins, what is refused and how."""

from __future__ import annotations

from dataclasses import FrozenInstanceError
from datetime import timedelta
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.config import PREFIX, Config
from taskgraph.core.checkpoints.schedule import CheckpointSchedule
from taskgraph.errors import UsageError
from taskgraph.spelling import read_duration

NEEDED = {"name": "job", "num_tasks": 4}

# Each numeric option with its bounds, both of which are allowed.
INTEGERS = {
    "num_tasks": (1, 2**31 - 1),
    "epochs": (1, 2**62),
    "backups": (0, 1024),
    "seed": (0, 2**128 - 1),
    "ranks_per_host": (1, 2**31 - 1),
}
SECONDS = {"etcd_timeout_s": (0.1, 3600), "lease_s": (2, 3600), "abort_grace_s": (0, 3600)}
CHOICES = {
    "placement": ("buddy", "dedicated"),
    "progress": ("auto", "bar", "lines", "off"),
    "waiting": ("auto", "spin", "yield"),
}


def config(**options: object) -> Config:
    return Config.from_env({}, **{**NEEDED, **options})


def test_a_name_and_a_number_of_tasks_are_enough():
    made = config()
    assert (made.name, made.num_tasks, made.backups, made.epochs, made.etcd) == ("job", 4, None, None, ())


def test_a_config_does_not_change():
    with pytest.raises(FrozenInstanceError):
        config().backups = 2  # type: ignore[misc]


@given(st.data())
def test_an_argument_wins_over_the_environment_and_that_over_the_default(data):
    option = data.draw(st.sampled_from([name for name in INTEGERS if name != "num_tasks"]))
    low, high = INTEGERS[option]
    given_, found = data.draw(st.tuples(st.integers(low, high), st.integers(low, high)))
    environ = {PREFIX + option.upper(): str(found)}
    assert getattr(Config.from_env(environ, **NEEDED, **{option: given_}), option) == given_
    assert getattr(Config.from_env(environ, **NEEDED), option) == found
    assert getattr(Config.from_env({}, **NEEDED), option) == Config.__dataclass_fields__[option].default


def test_none_as_an_argument_is_no_argument():
    assert Config.from_env({"TASKGRAPH_EPOCHS": "7"}, **NEEDED, epochs=None).epochs == 7


def test_name_and_number_of_tasks_may_come_from_the_environment_too():
    made = Config.from_env({"TASKGRAPH_NAME": "from-env", "TASKGRAPH_NUM_TASKS": "3"})
    assert (made.name, made.num_tasks) == ("from-env", 3)


def test_each_task_of_a_slurm_array_is_a_job_of_its_own():
    assert Config.from_env({"SLURM_ARRAY_TASK_ID": "7"}, **NEEDED).name == "job.7"


def test_inputs_are_said_in_the_driver():
    with pytest.raises(UsageError, match=r"with Job\(inputs=...\)"):
        Config.from_env({"TASKGRAPH_INPUTS": "deck"}, **NEEDED)


@pytest.mark.parametrize("option", sorted(INTEGERS))
def test_an_integer_is_taken_at_its_bounds_and_refused_beyond(option):
    low, high = INTEGERS[option]
    assert getattr(config(**{option: low}), option) == low
    assert getattr(config(**{option: high}), option) == high
    for value in (low - 1, high + 1):
        with pytest.raises(UsageError, match=rf"{option}={value} is out of bounds: {low} to {high}"):
            config(**{option: value})


@pytest.mark.parametrize("option", sorted(SECONDS))
def test_seconds_are_taken_at_their_bounds_and_refused_beyond(option):
    low, high = SECONDS[option]
    assert getattr(config(**{option: low}), option) == low
    assert getattr(config(**{option: high}), option) == high
    for value in (low - 0.01, high + 0.01, float("inf"), float("nan")):
        with pytest.raises(UsageError, match=rf"^{option}="):
            config(**{option: value})


@pytest.mark.parametrize("option", sorted(INTEGERS))
@pytest.mark.parametrize("value", [1.0, "1", True, [1]])
def test_what_is_no_integer_is_not_taken_for_one(option, value):
    with pytest.raises(UsageError, match=rf"{option}=.* is not an integer"):
        config(**{option: value})


@pytest.mark.parametrize("option", sorted(SECONDS))
@pytest.mark.parametrize("value", ["3", True, None.__class__])
def test_what_is_no_number_is_not_taken_for_seconds(option, value):
    with pytest.raises(UsageError, match=rf"{option}=.* is not a number"):
        config(**{option: value})


@pytest.mark.parametrize("option", sorted(CHOICES))
def test_a_choice_is_one_of_its_words(option):
    for word in CHOICES[option]:
        assert getattr(config(**{option: word}), option) == word
    with pytest.raises(UsageError, match=rf"{option}='sideways' is not one of {', '.join(CHOICES[option])}"):
        config(**{option: "sideways"})


@pytest.mark.parametrize("option", sorted({**INTEGERS, **SECONDS}))
def test_a_variable_that_is_no_number_is_named_with_its_text(option):
    variable = PREFIX + option.upper()
    with pytest.raises(UsageError, match=rf"{variable}='many' is not (an integer|a number)"):
        Config.from_env({variable: "many"}, **{name: value for name, value in NEEDED.items() if name != option})


@pytest.mark.parametrize("variable", ["TASKGRAPH_BACKUP", "TASKGRAPH_", "TASKGRAPH_backups", "TASKGRAPH_Backups"])
def test_a_misspelt_variable_is_refused_and_the_right_ones_are_named(variable):
    with pytest.raises(UsageError, match=rf"^{variable} is not an option; .*TASKGRAPH_BACKUPS"):
        Config.from_env({variable: "1"}, **NEEDED)


def test_variables_of_others_are_left_alone():
    assert Config.from_env({"TASKGRAPHER": "1", "PATH": "/bin", "taskgraph_backups": "1"}, **NEEDED).backups is None


@pytest.mark.slow
@given(st.from_regex(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}", fullmatch=True))
def test_a_plain_name_is_taken(name):
    assert config(name=name).name == name


@given(
    st.one_of(
        st.text().filter(lambda text: not text[:1].isalnum() or not text.isascii()),
        st.text(alphabet="ab/ \n\t:*$\0", min_size=1).filter(lambda text: set(text) - set("ab")),
        st.just("a" * 65),
        st.just("job\n"),
        st.integers(),
        st.binary(),
    )
)
def test_any_other_name_is_refused(name):
    with pytest.raises(UsageError, match=r"is not a valid name: use letters"):
        config(name=name)


def test_endpoints_come_as_text_as_a_list_and_from_the_environment():
    expected = ("a:1", "b:2")
    assert config(etcd="a:1, b:2").etcd == expected
    assert config(etcd=["a:1", "b:2"]).etcd == expected
    assert config(etcd=("a:1", "b:2")).etcd == expected
    assert Config.from_env({"TASKGRAPH_ETCD": "a:1,b:2,"}, **NEEDED).etcd == expected


@pytest.mark.parametrize("endpoint", ["a", "a:", ":1", "a:0", "a:65536", "a:b", "http://a"])
def test_an_endpoint_is_a_host_and_a_port(endpoint):
    with pytest.raises(UsageError, match="is not an endpoint: write host:port"):
        config(etcd=endpoint)


def test_an_endpoint_may_be_an_address_of_ipv6():
    assert config(etcd="[::1]:2379").etcd == ("[::1]:2379",)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"etcd_user": "me"}, "etcd_user='me' has no password: set TASKGRAPH_ETCD_PASSWORD_FILE"),
        ({"etcd_password": "x"}, "etcd_password is set without etcd_user"),
        ({"etcd_password_file": __file__}, "etcd_password is set without etcd_user"),
        ({"etcd_user": "me", "etcd_password": "x", "etcd_password_file": __file__}, "not both"),
        ({"etcd_cert": __file__}, "etcd_cert and etcd_key must be set together"),
        ({"etcd_key": __file__}, "etcd_cert and etcd_key must be set together"),
        ({"etcd_cert": __file__, "etcd_key": __file__}, "etcd_cert needs etcd_ca"),
        ({"etcd_ca": "/no/such/file"}, "etcd_ca='/no/such/file' is not a readable file"),
    ],
)
def test_options_of_etcd_that_do_not_fit_together_are_refused(options, message):
    with pytest.raises(UsageError, match=message):
        config(etcd="a:1", **options)


@pytest.mark.parametrize("options", [{"etcd_user": "me", "etcd_password": "x"}, {"etcd_ca": __file__}])
def test_options_for_an_etcd_of_ones_own_need_its_endpoints(options):
    with pytest.raises(UsageError, match="list its endpoints in etcd"):
        config(**options)


def test_the_password_comes_from_wherever_it_was_given(tmp_path):
    file = tmp_path / "password"
    file.write_text("s3cret \n")
    assert config(etcd="a:1", etcd_user="me", etcd_password_file=str(file)).password() == "s3cret "
    assert config(etcd="a:1", etcd_user="me", etcd_password="x").password() == "x"
    assert config().password() is None


def test_an_argument_that_is_no_option_is_refused_and_the_right_one_is_named():
    with pytest.raises(UsageError, match="backup=1 is not an option; write backups"):
        config(backup=1)


def test_integers_of_numpy_are_integers():
    config = Config(name="a", num_tasks=np.prod((2, 3)), epochs=np.int32(5))
    assert (config.num_tasks, config.epochs) == (6, 5)
    assert type(config.num_tasks) is int
    for wrong in (np.float64(3), np.True_, "3"):
        with pytest.raises(UsageError, match="num_tasks=.*is not an integer"):
            Config(name="a", num_tasks=wrong)


# ---- as people type them ----


def both_ways(option: str, text: str) -> Config:
    made = Config.from_env({PREFIX + option.upper(): text}, **NEEDED)
    assert made == config(**{option: text})
    return made


@pytest.mark.parametrize("option", ["rehearse", "list_state"])
def test_a_switch_takes_the_usual_words_in_any_case(option):
    assert {getattr(both_ways(option, word), option) for word in ("1", "yes", "true", "True", "ON", " y")} == {1}
    assert {getattr(both_ways(option, word), option) for word in ("0", "no", "false", "FALSE", "Off")} == {0}
    with pytest.raises(UsageError, match=f"{option}='maybe' is not yes or no"):
        config(**{option: "maybe"})


def test_a_choice_may_have_capitals_and_progress_may_be_switched():
    assert both_ways("resume", "Never").resume == "never"
    assert both_ways("checkpoint_every", "AUTO").checkpoint_every == "auto"
    assert [both_ways("progress", word).progress for word in ("ON", "no", "0", "BAR")] == ["auto", "off", "off", "bar"]
    assert config(progress=False).progress == "off"


@pytest.mark.parametrize("value", [False, "no", "0"])
def test_only_the_word_never_abandons_checkpoints(value):
    with pytest.raises(UsageError, match="is not one of auto, never, require"):
        config(resume=value)


@pytest.mark.parametrize(
    ("text", "seconds"), [("90s", 90), ("10m", 600), ("2h", 7200), ("1.5 Hours", 5400), ("1d", 86400), ("1500ms", 1.5)]
)
def test_a_time_may_have_a_unit(text, seconds):
    assert both_ways("mtbf_s", text).mtbf_s == seconds == config(mtbf_s=timedelta(seconds=seconds)).mtbf_s


@given(st.integers(0, 999), st.integers(0, 99), st.integers(0, 99), st.sampled_from(["", " "]))
def test_the_parts_of_a_time_add_up(hours, minutes, seconds, gap):
    assert read_duration(f"{hours}h{gap}{minutes}min{gap}{seconds}s") == 3600 * hours + 60 * minutes + seconds


@pytest.mark.parametrize("text", ["", "m", "10x", "-5m", "1h30", "1,5h", "10m!", "1.2.3s", "1e3s"])
def test_what_is_no_time_is_refused_with_examples(text):
    with pytest.raises(UsageError, match="is not a number of seconds, or a time such as 90s, 10m or 2h"):
        Config.from_env({"TASKGRAPH_MTBF_S": text}, **NEEDED)


def test_a_time_between_checkpoints_sets_their_schedule():
    made = both_ways("checkpoint_every", "10m")
    assert made == config(checkpoint_every_s=600) == config(checkpoint_every=timedelta(minutes=10))
    schedule = CheckpointSchedule(made, lambda: 103.0)
    schedule.completed(began=100.0)
    assert schedule.due == 700.0


def test_an_interval_in_the_program_wins_over_one_of_the_other_kind_in_the_environment():
    for variables, value in (({"TASKGRAPH_CHECKPOINT_EVERY": "5"}, "1h"), ({"TASKGRAPH_CHECKPOINT_EVERY_S": "9"}, 5)):
        assert Config.from_env(variables, **NEEDED, checkpoint_every=value) == config(checkpoint_every=value)
    with pytest.raises(UsageError, match="set only one of them"):
        config(checkpoint_every=5, checkpoint_every_s=9)


def test_a_file_or_directory_may_be_a_path():
    made = config(checkpoint=Path("/scratch/me"), etcd="a:1", etcd_ca=Path(__file__))
    assert (made.checkpoint, made.etcd_ca) == ("/scratch/me", __file__)
