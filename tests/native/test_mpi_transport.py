"""The compiled transport between two real ranks: order, large arrays, waits, signals, and the end of a job."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.kills.series import OVER_TCP

PROGRAM = Path(__file__).parents[1] / "programs" / "transports.py"


@pytest.fixture
def scenario(mpirun):
    """Run one scenario of `programs/transports.py` on two ranks, and return the lines printed."""

    def run(name: str, flags=()) -> list[str]:
        env = {"OMPI_MCA_btl": "^ofi"}  # as a job of taskgraph's sets it itself: it spares a start of MPI a second
        env |= {"PYTHONPATH": os.pathsep.join(filter(None, [str(PROGRAM.parent.parent), os.environ.get("PYTHONPATH")]))}
        done = mpirun.run(PROGRAM, ranks=2, args=[name], env=env, flags=flags)
        assert done.status == 0, done
        return sorted(done.stdout.splitlines())

    return run


def test_a_python_thread_takes_turns_while_the_wire_waits(scenario):
    assert scenario("a_python_thread_takes_turns") == ["turns 10"]


def test_the_abort_word_ends_every_wait_at_once_and_no_user_code_swallows_it(scenario):
    assert scenario("the_abort_word_ends_a_wait") == [
        "finish_sends ended in time: True",
        "left 0",
        "left 0",
        "pump ended in time: True",
    ]


def test_a_sender_waits_for_a_rank_that_does_not_receive(scenario):
    assert scenario("a_sender_waits_for_a_rank_that_does_not_receive") == [
        "received True",
        "waited after fewer than 512: True",
    ]


def test_the_end_of_a_generation_does_not_unwind_a_processor_in_its_put(scenario):
    assert scenario("the_end_of_a_generation_does_not_unwind_a_processor") == ["aborted after 1000 puts"]


def test_a_message_without_memory_is_not_called_damaged(scenario):
    (error,) = scenario("a_message_without_memory_is_not_called_damaged")
    assert "no memory left for a message of rank 0" in error and "damages" not in error


def test_a_busy_rank_allocates_only_some_values_in_advance(scenario):
    assert scenario("a_busy_rank_allocates_only_some_values_in_advance") == ["received 9", "values ahead: 2"]


def test_strangers_unusual_values_gone_peers_and_halves_of_messages_are_handled(scenario):
    assert scenario("rare_cases") == [
        "257 frames are more than 256",
        "a long dtype arrives True",
        "a stranger says b'hello'",
        "after half a message comes b'new'",
        "left for a gone peer 0",
        "left for a gone peer 0",
        "the object that rank 0 sent over a channel cannot be unpickled",
    ]


def test_messages_that_were_read_ahead_are_dropped_at_the_end(scenario):
    assert scenario("messages_that_were_read_ahead_are_dropped_at_the_end") == ["delivered 1 left 0"] * 2


def test_a_message_that_does_not_add_up_is_refused(scenario):
    assert scenario("forged_messages_are_refused") == ["believed []"]


def test_a_payload_of_the_wrong_length_is_refused(scenario):
    refused = scenario("payloads_of_the_wrong_length_are_refused")
    assert len(refused) == 4
    assert "refused: a payload of rank 0 has 99999 bytes, but its header announced 100000. " in "".join(refused)


def test_control_messages_keep_their_order_whatever_their_length(scenario):
    assert scenario("control_messages_keep_their_order") == ["in order True", "left 0", "left 0"]


def test_copies_keep_their_order_whatever_their_length(scenario):
    """A copy may be a change of the one before; where that one was overtaken, the whole state had to be sent."""
    assert scenario("copies_keep_their_order") == ["in order True"]


def test_a_value_passes_the_copies_that_were_sent_before_it(scenario):
    assert scenario("streamed_copies_keep_their_order_and_let_a_value_pass") == [
        "in order True",
        "the value came before 6 copies",
        "timed True",
    ]


def test_a_stream_of_the_next_generation_is_not_discarded_with_those_of_the_old_one(scenario):
    assert scenario("a_stream_of_the_next_generation_outlives_this_one") == ["intact True"]


def test_messages_are_delivered_kept_or_dropped_as_in_the_simulator(scenario):
    assert scenario("the_transport_follows_the_rule_of_the_simulator") == ["agrees 12 of 12"]


def test_an_urgent_message_in_pieces_outlives_its_generation(scenario):
    assert scenario("an_urgent_message_outlives_its_generation") == ["whole True"]


def test_a_copy_that_waited_behind_the_last_one_of_a_generation_arrives_with_the_next(scenario):
    assert scenario("a_copy_behind_the_last_of_a_generation_arrives") == ["came [b'of the next']"]


def test_nothing_is_left_of_a_wire_after_close(scenario):
    assert scenario("nothing_is_left_after_close") == ["closed"] * 2


def test_a_waiting_rank_sleeps_for_about_a_millisecond_between_polls(scenario):
    (naps_per_s,) = scenario("a_waiting_rank_sleeps")
    assert 20 < int(naps_per_s) < 1500  # a busy machine only makes them fewer


def test_but_not_while_a_payload_needs_its_polls(scenario):
    (naps,) = scenario("a_rank_does_not_sleep_while_a_payload_needs_its_polls", OVER_TCP)
    assert int(naps.split()[1]) < 20  # it would be several hundred


def test_the_rest_of_a_dead_ranks_payload_reaches_no_other_receive(mpirun, tmp_path):
    """Shared memory sends fragments where one process may not read another, as in many containers."""
    settings = {
        "btl": "self,sm",
        "smsc": "^cma,xpmem,knem",
        "btl_sm_max_send_size": 4096,
        "pml_ob1_send_pipeline_depth": 2000,
        "btl_sm_free_list_max": 2048,
        "btl_sm_fbox_max": 0,
    }
    env = {f"OMPI_MCA_{name}": str(value) for name, value in settings.items()}
    env |= {"PYTHONPATH": str(PROGRAM.parents[1])}
    args = ["the_rest_of_a_dead_ranks_payload_reaches_no_other_receive"]
    done = mpirun.run(PROGRAM, ranks=3, ulfm=True, args=args, env=env, cwd=tmp_path)
    assert done.stdout == "foreign numbers 0\n", done


def test_a_rank_survives_further_sends_to_a_rank_to_which_one_has_failed(mpirun, tmp_path):
    env = {"OMPI_MCA_btl_tcp_sndbuf": "4096", "OMPI_MCA_btl_tcp_rcvbuf": "4096", "PYTHONPATH": str(PROGRAM.parents[1])}
    args = ["sends_follow_one_that_has_failed"]
    done = mpirun.run(PROGRAM, ranks=2, ulfm=True, args=args, env=env, flags=OVER_TCP, cwd=tmp_path)
    assert done.stdout == "alive\n", done


def test_an_interrupt_ends_a_wait(scenario):
    assert scenario("an_interrupt_ends_a_wait") == ["interrupted"]


def test_a_long_wait_says_once_that_it_is_idle(scenario):
    assert scenario("an_idle_wait_says_so_once") == ["idle 1"]


def test_an_object_that_cannot_be_unpickled_names_its_channel_and_its_sender(scenario):
    (said,) = scenario("an_object_that_cannot_be_unpickled_is_named")
    assert said.startswith(
        "the object that rank 0 sent over channel 0 -> 1 1 cannot be unpickled: ValueError: invalid literal"
    )
