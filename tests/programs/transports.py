"""What a transport does between two ranks. Each scenario is a function; run one as ``transports.py SCENARIO``."""

from __future__ import annotations

import itertools
import os
import resource
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable

import numpy as np
import psutil
from mpi4py import MPI
from programs.forged import forged, header, mutated

from taskgraph import thresholds
from taskgraph._native import thresholds as native_thresholds
from taskgraph._native.channels.channel import EpochRunner, InboundChannel, OutboundChannel, Processor
from taskgraph._native.channels.graph_runner import GraphRunner
from taskgraph._native.transport.mpi_transport import MpiTransport
from taskgraph.core.protocol.messages import Fate, fate
from taskgraph.core.system.mpi import DOZE_S, SPIN_S
from taskgraph.core.system.transport import Handlers
from taskgraph.core.tasks.codec import Codec
from taskgraph.errors import EpochAborted, ProtocolFault, TaskgraphError
from taskgraph.ids import ChannelId
from taskgraph.thresholds import EAGER_BYTES

WORLD = MPI.COMM_WORLD
RANK = WORLD.rank
COMM = WORLD.Dup()
COMM.Set_errhandler(MPI.ERRORS_RETURN)


class Line:
    """A transport to the other rank, with what came in."""

    def __init__(
        self,
        spin_s: float = SPIN_S,
        on_copy: Callable[[], None] = lambda: None,
        is_far: bool = False,
        runner: type[EpochRunner] = EpochRunner,
        connects: bool = True,
    ) -> None:
        self.word = memoryview(bytearray(8)).cast("q")
        self.epoch = runner(Codec())
        self.controls: list[tuple[int, int, int, bytes]] = []
        self.copies: list[tuple[int, list[np.ndarray]]] = []
        self.transport = MpiTransport(
            MPI._addressof(COMM),
            self.word,
            self.epoch,
            Codec(),
            Handlers(
                lambda *control: self.controls.append(control),
                lambda source, frames: (on_copy(), self.copies.append((source, frames))),
                lambda source, generation: None,
                lambda rank: None,
            ),
            [RANK] if is_far else range(2),
            spin_s,
            DOZE_S,
        )
        self.peer = self.transport.peer(1 - RANK) if connects else None
        self.values: dict[int, object] = {}

    def listen(self, *keys: int) -> None:
        """Let values of epoch 0 into channels of these keys."""
        ends = tuple(InboundChannel(self.epoch, ChannelId(0, 1, key), key) for key in keys)
        take = lambda ins, outs: self.values.update((end.key, end.get()) for end in ins)  # noqa: E731
        self.epoch.connect(0, [Processor(1, 0, take, ends, ())], lambda task: None)
        self.epoch.begin(0)

    def pump_until(self, done: Callable[[], bool]) -> None:
        while not done():
            self.transport.pump()


def a_python_thread_takes_turns() -> None:
    """The thread ends the wait after ten turns: were the GIL held, it would never come."""
    if RANK == 1:
        line, turns = Line(), []

        def take_turns():
            for turn in range(10):
                time.sleep(0.001)
                turns.append(turn)
            line.word[0] = -1

        thread = threading.Thread(target=take_turns)
        thread.start()
        try:
            line.transport.pump()
        except EpochAborted:
            print("turns", len(turns))
        thread.join()
        line.transport.close()


def the_abort_word_ends_a_wait() -> None:
    """In `pump` and in `finish_sends`, within a fraction of a second, whatever user code catches."""
    line = Line()
    large = np.zeros(10_000_000)

    def abort_soon() -> list[float]:
        when: list[float] = []

        def abort():
            time.sleep(0.1)
            when.append(time.monotonic())
            line.word[0] = -1

        threading.Thread(target=abort).start()
        return when

    def wait(doing: Callable[[], object]) -> None:
        line.word[0] = 0
        when = abort_soon()
        try:
            try:
                doing()
            except Exception:
                print("swallowed")
        except EpochAborted:
            print(doing.__name__, "ended in time:", time.monotonic() - when[0] < 0.5)

    if RANK == 0:
        wait(line.transport.pump)
        line.peer.send(1, 0, large, False)
        wait(line.transport.finish_sends)
        line.word[0] = 0
    WORLD.Barrier()
    if RANK == 1:
        line.listen(1)
        line.epoch.run()
        assert not line.values[1].any()
    else:
        line.transport.finish_sends()
    WORLD.Barrier()
    print("left", line.transport.close())


def a_sender_waits_for_a_rank_that_does_not_receive() -> None:
    """Only so many messages are on the way. The wait ends with the abort word, or when they are received."""
    line, sent = Line(), 0
    if RANK == 0:
        threading.Timer(0.2, lambda: line.word.__setitem__(0, -1)).start()
        try:
            while sent < 10_000:
                line.peer.send(sent, 0, float(sent), True)
                sent += 1
        except EpochAborted:
            print("waited after fewer than 512:", sent < 512)
        line.word[0] = 0
    sent = WORLD.bcast(sent)
    if RANK == 0:
        for key in range(sent, sent + 1000):
            line.peer.send(key, 0, float(key), True)
    else:
        line.listen(*range(sent + 1000))
        line.epoch.run()
        print("received", line.values == {key: float(key) for key in range(sent + 1000)})
    WORLD.Barrier()
    line.transport.close()


def the_end_of_a_generation_does_not_unwind_a_processor() -> None:
    """Its threads may still be at work on the state that the recovery restores."""
    if RANK == 0:
        line, puts = Line(runner=GraphRunner), []
        ends = tuple(OutboundChannel(line.epoch, ChannelId(0, 1, key), key) for key in range(1000))
        flood = lambda ins, outs: [puts.append(out.put(np.zeros(400))) for out in outs]  # noqa: E731
        line.epoch.connect(0, [Processor(0, 0, flood, (), ends)], lambda task: line.peer)
        line.epoch.begin(0)
        line.transport.on_idle = lambda: line.word.__setitem__(0, -1)
        try:
            line.epoch.run()
        except EpochAborted:
            print("aborted after", len(puts), "puts", flush=True)
        line.word[0] = 0
        line.transport.release_backlog()
    sent = WORLD.bcast(line.transport.sent if RANK == 0 else None)
    if RANK == 1:
        line = Line()
        line.pump_until(lambda: line.transport.received == sent)
    WORLD.Barrier()
    line.transport.close()


def a_message_without_memory_is_not_called_damaged() -> None:
    if RANK == 0:
        COMM.Send(header(shape=(1 << 50,), nbytes=1 << 50, flags=0, payload=b""), 1, tag=0)
    else:
        line = Line()
        try:
            line.transport.pump()
        except ProtocolFault as error:
            print(error)
        line.transport.close()


def a_busy_rank_allocates_only_some_values_in_advance() -> None:
    thresholds.READ_AHEAD_BYTES, value, process = 24 << 20, np.ones(16 << 20, np.uint8), psutil.Process()
    native_thresholds.reload()
    line = Line(runner=GraphRunner)
    if RANK == 0:
        line.peer.send(0, 0, value, False)
        line.transport.finish_sends()
        WORLD.Barrier()
        time.sleep(0.2)
        for key in range(1, 9):
            line.peer.send(key, 0, value, False)
        line.transport.finish_sends()
    else:

        def compute(ins, outs):
            before, deadline = process.memory_info().rss, time.monotonic() + 20
            while process.memory_info().rss - before < 30 << 20 and time.monotonic() < deadline:
                time.sleep(0.01)
            time.sleep(0.3)
            print("values ahead:", round((process.memory_info().rss - before) / value.nbytes))

        ends = tuple(InboundChannel(line.epoch, ChannelId(0, 1, key), key) for key in range(9))
        take = lambda ins, outs: print("received", sum(int(end.get().sum()) >> 24 for end in ins))  # noqa: E731
        line.pump_until(lambda: line.transport.received)
        WORLD.Barrier()
        line.epoch.connect(0, [Processor(1, 0, compute, (), ()), Processor(1, 1, take, ends, ())], lambda task: None)
        line.epoch.begin(0)
        line.epoch.run()
    line.transport.close()


def rare_cases() -> None:
    """Several short scenarios, which share the start of MPI."""
    for scenario in (
        _a_stranger_is_found,
        _unusual_values_arrive,
        _a_gone_peer_gets_nothing,
        _a_half_message_is_dropped,
    ):
        scenario()
        WORLD.Barrier()


def _a_stranger_is_found() -> None:
    line = Line(connects=RANK == 0)
    line.transport.find_senders()
    WORLD.Barrier()
    if RANK == 0:
        line.transport.send_control(1, 1, 0, b"hello")
    else:
        while not line.controls:
            line.transport.find_senders()
            line.transport.drain()
        print("a stranger says", line.controls[0][3])
    line.transport.close()


def _unusual_values_arrive() -> None:
    line, records = Line(), np.zeros(2, [(f"a field with the number {at}", "u1") for at in range(400)])
    if RANK == 0:
        line.peer.send(1, 0, records, True)
        WORLD.Barrier()
        line.peer.send(2, 1, Unloadable(), True)
        try:
            line.transport.send_copy(1, [b"x"] * 257)
        except ValueError as error:
            print(error)
    else:
        line.listen(1)
        line.transport.pump()
        line.epoch.run()
        print("a long dtype arrives", line.values[1].dtype == records.dtype)
        WORLD.Barrier()
        try:
            line.transport.pump()
        except TaskgraphError as error:
            print(str(error).partition(":")[0])
    WORLD.Barrier()
    line.transport.close()


def _a_gone_peer_gets_nothing() -> None:
    line = Line(connects=False)
    line.transport.remove_peer(1 - RANK)
    line.transport.peer(1 - RANK).send(1, 0, np.zeros(100_000), True)
    line.transport.send_blocks(1 - RANK, [bytes(100_000)])
    print("left for a gone peer", line.transport.close())


def _a_half_message_is_dropped() -> None:
    line = Line()
    if RANK == 0:
        line.transport.send_control(1, 1, 0, b"old" * EAGER_BYTES)
        line.transport.adopt(1)
        line.transport.send_control(1, 1, 0, b"new")
    else:
        line.transport.pump()
        line.transport.adopt(1)
        line.pump_until(lambda: bool(line.controls))
        print("after half a message comes", line.controls[0][3])
    WORLD.Barrier()
    line.transport.close()


def messages_that_were_read_ahead_are_dropped_at_the_end() -> None:
    """A processor is the last thing that a rank does before it closes its transport."""
    value = np.ones(1 << 20)
    for sender_is_gone in (False, True):
        line = Line(runner=GraphRunner)
        if RANK == 0:
            line.peer.send(0, 0, value, False)
            line.transport.finish_sends()
            WORLD.Barrier()
            line.peer.send(1, 0, 1.0, True)
            line.peer.send(2, 0, value, False)
            line.transport.finish_sends()
            WORLD.Barrier()
        else:
            line.pump_until(lambda: line.transport.received)  # noqa: B023
            meet = lambda ins, outs: (WORLD.Barrier(), WORLD.Barrier())  # noqa: E731
            line.epoch.connect(0, [Processor(1, 0, meet, (), ())], lambda task: None)
            line.epoch.begin(0)
            line.epoch.run()
            if sender_is_gone:
                line.transport.remove_peer(0)
        left = line.transport.close()
        if RANK == 1:
            print("delivered", line.transport.received, "left", left)
        WORLD.Barrier()


def forged_messages_are_refused() -> None:
    refused = [_refused(data) for data in forged()]
    if RANK == 1:
        print("believed", [number for number, yes in enumerate(refused) if not yes])
    refused = [_refused(data) for data in mutated()]
    if RANK == 1:
        assert sum(refused) > len(refused) / 2


def _refused(data: bytes) -> bool:
    refused = False
    if RANK == 0:
        COMM.Send(data, 1, tag=0)
    else:
        line = Line()
        line.listen(1)
        try:
            line.transport.pump()
        except (ProtocolFault, TaskgraphError):
            refused = True
        line.transport.close()
    WORLD.Barrier()
    return refused


def payloads_of_the_wrong_length_are_refused() -> None:
    # None twice as long: once in fifty runs Open MPI 5.0.11 never completes the receive of that.
    for length in (0, 1, 99_999, 100_001):
        if RANK == 0:
            COMM.Send(header(shape=(100_000,), nbytes=100_000, flags=0, payload=b""), 1, tag=0)
            COMM.Send(bytes(length), 1, tag=1)
        else:
            line = Line()
            line.listen(1)
            try:
                line.epoch.run()
            except (ProtocolFault, TaskgraphError) as error:
                print("refused:", error)
            line.transport.close()
        WORLD.Barrier()


def control_messages_keep_their_order() -> None:
    line = Line()
    rng = np.random.default_rng(3)
    sizes = [0, 1, EAGER_BYTES - 48, EAGER_BYTES - 47, 1_000_000, 2, *map(int, rng.integers(0, 50_000, 40)), 0]
    if RANK == 0:
        values = [np.full(100_000, number) for number in range(len(sizes))]
        for number, size in enumerate(sizes):
            line.peer.send(number, 0, values[number], False)
            line.transport.send_control(1, 7, number, np.full(size, number, np.uint8).tobytes())
        line.pump_until(lambda: bool(line.controls))  # a barrier would not move the backlog
        line.transport.send_control(1, 0, 0, b"last")
    else:
        line.listen(*range(len(sizes)))
        line.epoch.run()
        line.pump_until(lambda: len(line.controls) == len(sizes))
        expected = [(0, 7, number, bytes([number]) * size) for number, size in enumerate(sizes)]
        print("in order", line.controls == expected)
        assert all((line.values[number] == number).all() for number in range(len(sizes)))
        line.transport.send_control(0, 0, 0, b"done")
        # A receipt may follow the data in the backlog, and that send only completes when this rank receives it.
        line.pump_until(lambda: len(line.controls) > len(sizes))
    WORLD.Barrier()
    print("left", line.transport.close())


def copies_keep_their_order() -> None:
    """Large ones are under way when small ones, and the next large ones, come in."""
    line, sizes = Line(), [3 << 20, 64, 100_000, 9 << 20, 64, 5000, 2 << 20, 70_000] * 5
    if RANK == 0:
        for number, size in enumerate(sizes):
            line.transport.send_copy(1, [np.full(size, number, "u1"), b"second"])
        line.pump_until(lambda: bool(line.controls))
    else:
        line.pump_until(lambda: len(line.copies) == len(sizes))
        came = [(frames[0][0], len(frames[0])) for _, frames in line.copies]
        print("in order", came == list(enumerate(sizes)))
        line.transport.send_control(0, 0, 0, b"done")
    WORLD.Barrier()
    line.transport.close()


def streamed_copies_keep_their_order_and_let_a_value_pass() -> None:
    line, sizes = Line(), [40 << 20, 64, 100_000, (1 << 20) + 1, 5000, 70_000]
    line.transport.streams_copies = True
    frames = [[np.arange(size, dtype="u1"), b"", *[b"short"] * 20] for size in sizes]
    if RANK == 0:
        for copy in frames:
            line.transport.send_copy(1, copy)
        line.peer.send(1, 0, 7.0, True)
        WORLD.recv(source=1)  # MPI makes progress here, but only with the pieces that it has been given
        line.transport.finish_copies()
    else:
        line.listen(1)
        line.epoch.run()
        print("the value came before", len(sizes) - len(line.copies), "copies")
        WORLD.send(None, 0)
        line.pump_until(lambda: len(line.copies) == len(sizes))
        print("in order", [list(map(bytes, copy)) for _, copy in line.copies] == [list(map(bytes, f)) for f in frames])
        print("timed", line.transport.copying_ns > 0)
    WORLD.Barrier()
    assert line.transport.close() == 0


def an_urgent_message_outlives_its_generation() -> None:
    """The end of a job may take several pieces to tell, and come while the generation changes."""
    line, said = Line(), bytes(range(256)) * 100
    line.transport.urgent = frozenset({12})
    if RANK == 0:
        line.transport.send_control(1, 7, 0, said)  # no more than the beginning of it is read: it is dropped
        line.transport.send_control(1, 12, 0, said)
        line.pump_until(lambda: bool(line.controls))
    else:
        before = 0
        while before < 10:  # seven pieces of the first, then some of the second
            before += line.transport.serve()
        line.controls.clear()
        line.transport.adopt(1)
        line.transport.deliver_early()
        while not line.controls:
            line.transport.serve()
        print("whole", line.controls == [(0, 12, 0, said)])
        line.transport.adopt(0)
        line.transport.send_control(0, 0, 0, b"done")
    WORLD.Barrier()
    line.transport.close()


def a_copy_behind_the_last_of_a_generation_arrives() -> None:
    """Handing the first over ends the epoch; nothing else comes from there that would bring the second to mind."""
    if RANK == 0:
        line = Line()
        line.transport.send_copy(1, [np.zeros(32 << 20, "u1")])
        line.transport.adopt(1)
        line.transport.send_copy(1, [b"of the next"])
        line.pump_until(lambda: bool(line.controls))
    else:
        line = Line(on_copy=abort_once())
        try:
            line.transport.pump()
            line.pump_until(lambda: False)
        except EpochAborted:
            line.transport.adopt(1)
        line.transport.deliver_early()
        end = time.monotonic() + 5
        while not line.copies and time.monotonic() < end:
            line.transport.serve()
        print("came", [bytes(frames[0]) for _, frames in line.copies])
        line.transport.send_control(0, 0, 0, b"done")
    WORLD.Barrier()
    line.transport.close()


def a_stream_of_the_next_generation_outlives_this_one() -> None:
    """Its sender has adopted the decision first, and the receiver does so in the middle of the stream."""
    line, copy = Line(), np.arange(1 << 20)
    line.transport.streams_copies = True
    if RANK == 0:
        line.transport.adopt(1)
        line.transport.send_copy(1, [copy.view("u1")])
        line.transport.finish_copies()
    else:
        while not line.transport.serve():
            pass
        line.transport.adopt(1)
        line.pump_until(lambda: bool(line.copies))
        print("intact", np.array_equal(line.copies[0][1][0].view(copy.dtype), copy))
    WORLD.Barrier()
    line.transport.close()


def the_transport_follows_the_rule_of_the_simulator() -> None:
    """For each generation of a message, and each way in which that of its receiver may be over."""
    agrees = []
    for generation, has_left, is_fenced in itertools.product((0, 1, 2), (False, True), (False, True)):
        line = Line()
        line.transport.urgent = frozenset({12})
        line.transport.adopt(generation if RANK == 0 else 1)
        if RANK == 0:
            line.peer.send(1, 0, np.ones(3), True)
            line.peer.send(2, 0, "an object", True)
            line.transport.send_copy(1, [b"a copy"])
            line.transport.send_control(1, 7, 0, b"")
            line.transport.send_control(1, 12, 0, b"")
        else:
            line.listen(1, 2)
            line.word[0] = 2 * is_fenced
            if has_left:
                line.transport.end_generation()
            while not any(topic == 12 for _, topic, *_ in line.controls):
                line.transport.serve()
            at_once = _delivered(line)
            line.transport.adopt(2)
            line.transport.deliver_early()
            found = {(4, 4): Fate.DELIVER, (0, 4): Fate.KEEP, (0, 0): Fate.DRAIN}.get((at_once, _delivered(line)))
            agrees.append(found is fate(1, generation, has_left or is_fenced))
        WORLD.Barrier()
        line.transport.close()
        WORLD.Barrier()
    if RANK == 1:
        print("agrees", agrees.count(True), "of", len(agrees))


def _delivered(line: Line) -> int:
    return 2 - len(line.epoch.awaited()) + len(line.copies) + sum(topic == 7 for _, topic, *_ in line.controls)


def abort_once() -> Callable[[], None]:
    """Return what raises the first time it is called."""
    left = [EpochAborted]

    def call() -> None:
        if left:
            raise left.pop()

    return call


def nothing_is_left_after_close() -> None:
    """A receive of a transport that is closed would take the message of the next."""
    for number in range(50):
        line = Line()
        line.listen(1)
        WORLD.Barrier()
        line.peer.send(1, 0, np.full(20_000, number), False)
        line.epoch.run()
        line.transport.finish_sends()
        assert (line.values[1] == number).all()
        WORLD.Barrier()
        assert line.transport.close() == 0
        assert line.transport.close() == 0
    print("closed")


def a_waiting_rank_sleeps() -> None:
    if RANK == 1:
        line = Line()
        timer = threading.Timer(1.5, lambda: line.word.__setitem__(0, -1))
        timer.start()
        try:
            started, naps = time.monotonic(), _naps()
            line.transport.pump()
        except EpochAborted:
            print(round((_naps() - naps) / (time.monotonic() - started)))
        line.transport.close()


def a_rank_does_not_sleep_while_a_payload_needs_its_polls() -> None:
    """The header has come, and the sender makes no progress. Over TCP, the rest moves only within polls."""
    line = Line(is_far=True)
    if RANK == 0:
        line.peer.send(1, 0, np.ones(1 << 22), False)
        time.sleep(0.5)
        line.transport.finish_sends()
    else:
        line.listen(1)
        while not line.transport.is_receiving:
            line.transport.pump()
        naps = _naps()
        line.epoch.run()
        print("naps", _naps() - naps)
    WORLD.Barrier()
    line.transport.close()


def the_rest_of_a_dead_ranks_payload_reaches_no_other_receive() -> None:
    """Rank 1 learns that rank 0 has died while fragments of its payload are queued. Then it receives from rank 2."""
    pids, length = WORLD.allgather(os.getpid()), 1 << 19

    def wait_for_end(rank: int) -> None:
        while os.path.exists(f"/proc/{pids[rank]}"):
            time.sleep(0.01)

    if RANK == 2:
        _requests = [WORLD.Isend(np.zeros(length), 1, tag) for tag in range(4)]
        wait_for_end(1)
        os._exit(0)

    line = Line(is_far=True)
    if RANK == 0:
        line.peer.send(1, 0, np.ones(length), False)
        WORLD.send("announced", 1)
        while not os.path.exists("matched"):
            time.sleep(0.01)
        for _ in range(100):
            line.transport.serve()
        os.kill(os.getpid(), signal.SIGKILL)

    WORLD.Probe(2, 3)
    WORLD.recv(source=0)
    while not line.transport.is_receiving:
        line.transport.pump()
    open("matched", "w").close()
    wait_for_end(0)
    time.sleep(0.5)  # for the launcher's notice. If that is late, the fragments merely arrive in time
    while line.transport.is_receiving:
        line.transport.serve()

    others = np.zeros((4, length))
    requests = [WORLD.Irecv(other, 2, tag) for tag, other in enumerate(others)]
    for _ in range(100):
        MPI.Request.Testany(requests)
    print("foreign numbers", np.count_nonzero(others), flush=True)
    os._exit(0)


def sends_follow_one_that_has_failed() -> None:
    """Rank 1 dies while its socket is full. MPI learns of that in a call that is not the transport's."""
    line = Line(spin_s=0, is_far=True)  # as on a shared core, where no send is tested at once
    value = np.zeros(100)
    WORLD.Barrier()
    if RANK == 1:
        while not os.path.exists("sent"):
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGKILL)
    for _ in range(50):
        line.peer.send(1, 0, value, True)
    os.mknod("sent")
    while not WORLD.Get_failed().size:
        MPI.COMM_SELF.Iprobe()
    until = time.monotonic() + 0.2
    while time.monotonic() < until:
        MPI.COMM_SELF.Iprobe()
    for _ in range(10):
        line.peer.send(1, 0, value, True)
    print("alive", flush=True)
    os._exit(0)


def _naps() -> int:
    """Return how often this thread has gone to sleep. Yielding the core does not count."""
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw


def an_interrupt_ends_a_wait() -> None:
    if RANK == 1:
        line = Line()
        threading.Timer(0.2, lambda: os.kill(os.getpid(), signal.SIGINT)).start()
        try:
            line.transport.pump()
        except KeyboardInterrupt:
            print("interrupted")
        line.transport.close()


def an_idle_wait_says_so_once() -> None:
    if RANK == 1:
        line, said = Line(), []
        line.transport.on_idle = lambda: said.append(1)
        threading.Timer(0.2, lambda: line.word.__setitem__(0, -1)).start()
        try:
            line.transport.pump()
        except EpochAborted:
            print("idle", len(said))
        line.transport.close()


def an_object_that_cannot_be_unpickled_is_named() -> None:
    if RANK == 0:
        line = Line()
        line.peer.send(1, 0, Unloadable(), False)
        line.transport.finish_sends()
    else:
        line = Line()
        line.listen(1)
        try:
            line.epoch.run()
        except TaskgraphError as error:
            print(error)
    WORLD.Barrier()
    line.transport.close()


class Unloadable:
    def __reduce__(self):
        return int, ("not a number",)


if __name__ == "__main__":
    try:
        globals()[sys.argv[1]]()
    except BaseException:
        traceback.print_exc()
        sys.stderr.flush()
        WORLD.Abort(1)
    WORLD.Barrier()
