"""An iterator over a `DataLoader` with workers that can be saved. It yields the batches that PyTorch's own one does.

Batch ``i`` of a map-style data set goes to worker ``i % num_workers``, which sends its generators of random numbers
along. So new workers can begin in the middle of an epoch. They first load the last batch of each old one again. If one
of these differs, the data set has further state, and they load the whole epoch so far, as for an iterable data set.
"""

from __future__ import annotations

import collections
import io
import itertools
import multiprocessing
import os
import pickle
import random
import signal
import threading
import types
import weakref
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

import numpy as np

from taskgraph.adapters import Kind, Parts, Reduced, attributes_of, checksum, not_protected, warn, words
from taskgraph.adapters.libraries.torch.tensors import digest_of, torch
from taskgraph.adapters.loaders import SourceParts

_METHODS = "_reset", "_next_index", "_next_data", "_shutdown_workers"
"""What `Batches` needs of PyTorch's iterator."""
_LONGEST_LOG = 16 << 20
"""The size limit for the log of an epoch's indices, in bytes. It is needed because a sampler may be endless."""


def say_reloading(count: int, why: str) -> None:
    """Tell the user why a resume takes long."""
    if count:
        warn(f"a DataLoader loads {count} batches again, because {why}")


def checksum_of_batch(batch: object) -> int:
    """Return a checksum of the numbers and strings in a batch."""
    return checksum(list(_leaves(batch, 8)))


def _leaves(value: Any, levels: int) -> Iterator[object]:
    if isinstance(value, torch.Tensor):
        yield tuple(value.values().shape) if value.is_nested else digest_of(value)
    elif isinstance(value, np.ndarray) and not value.dtype.hasobject:
        yield checksum(value)
    elif isinstance(value, int | float | str | bytes | np.generic):
        yield value
    elif levels and not isinstance(value, type | types.ModuleType):
        items = value if isinstance(value, Mapping | list | tuple) else attributes_of(value)
        for one in items.values() if isinstance(items, Mapping) else items:
            yield from _leaves(one, levels - 1)


class _InWorker:
    """The `worker_init_fn` and the `collate_fn` of the workers, around those of the program."""

    def __init__(self, loader: Any, states: list[bytes | None], terminated: Connection) -> None:
        self._terminated = terminated
        self._init, self._collate, self._states = loader.worker_init_fn, loader.collate_fn, states
        self._generators = SourceParts(None)

    def init(self, worker: int) -> None:
        _leave_signals_to_rank(self._terminated)
        if self._init is not None:
            self._init(worker)
        self._generators = SourceParts((torch.utils.data.get_worker_info().dataset, self._collate), iterators=False)
        if (state := self._states[worker]) is not None:
            of_python, of_numpy, of_torch, others = pickle.loads(state)
            random.setstate(of_python)
            np.random.set_state(of_numpy)
            torch.set_rng_state(torch.from_numpy(of_torch))
            self._generators.set_hidden_states(others)

    def collate(self, samples: Any) -> tuple[Any, int, bytes, int]:
        batch = self._collate(samples)
        states = random.getstate(), np.random.get_state(legacy=False), torch.get_rng_state().numpy()
        state = pickle.dumps((*states, self._generators.hidden_states()))
        return batch, torch.utils.data.get_worker_info().id, state, checksum_of_batch(batch)


def _leave_signals_to_rank(terminated: Connection) -> None:
    """Let a worker outlive a signal to all processes, by which a batch system asks for a checkpoint.

    Its death would raise an exception in the rank. The signals are handled, because a program that the worker starts
    would inherit them if they were blocked or ignored. A handler cannot tell the sender, so the rank itself ends the
    worker through a pipe: see `_terminate`.
    """
    numbers = {signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2}

    def wait() -> None:
        terminated.poll(None)  # nobody reads it, so all workers see it
        os._exit(0)

    def block() -> None:  # Python drops the signals that a forked child gets before it has changed its handlers
        signal.pthread_sigmask(signal.SIG_BLOCK, numbers)

    def unblock() -> None:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, numbers)

    def restore_defaults() -> None:
        for number in numbers:
            if signal.getsignal(number) is _ignore:
                signal.signal(number, signal.SIG_DFL)
        unblock()

    for number in numbers:
        signal.signal(number, _ignore)
        signal.siginterrupt(number, False)
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=restore_defaults)
    threading.Thread(target=wait, name="taskgraph-terminate", daemon=True).start()


def _ignore(number: int, frame: types.FrameType | None) -> None:
    """Do nothing about a signal."""


def _terminate(process: Any, pipe: tuple[Connection, Connection]) -> None:
    """End the workers of an iterator, in place of the ``terminate`` of one. PyTorch and Python always end them all."""
    pipe[1].send_bytes(b"")  # this process holds the other end too, so that the write cannot fail
    process.__class__.terminate(process)  # a worker that is still starting does not watch the pipe yet


@dataclass
class EpochProgress:
    """How far the batches of an epoch have come.

    Attributes
    ----------
    first_states, states
        The generators of each worker at the start of the epoch, and after its last batch that the program has got.
        None: as PyTorch seeds them.
    seed, sampled
        PyTorch's seed for the workers, and the iterator of the sampler.
    count, log
        The number of batches that the program has got, and the pickles of their indices. None: they were too many.
    last
        For as many of the last batches as there are workers: the indices, the worker's state before, and a checksum.
    ahead
        The indices that the workers have been sent, and whose batches the program has not got.
    """

    first_states: list[bytes | None]
    states: list[bytes | None]
    seed: int = 0
    sampled: Any = None
    count: int = 0
    log: bytearray | None = field(default_factory=bytearray)
    last: list[tuple[Any, bytes | None, int | None]] = field(default_factory=list)
    ahead: list[Any] = field(default_factory=list)
    is_over: bool = False


class _Changed:
    """A loader with some other attributes."""

    def __init__(self, loader: Any, **attributes: object) -> None:
        vars(self).update(attributes, _loader=loader)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)


def _of_progress(name: str) -> property:
    """Return an attribute of PyTorch's iterator that `EpochProgress` has. Workers that resume do not get a new one."""

    def assign(batches: Batches, value: object) -> None:
        if batches.resent is None:
            setattr(batches.progress, name, value)

    return property(lambda batches: getattr(batches.progress, name), assign)


class Batches(torch.utils.data.dataloader._MultiProcessingDataLoaderIter):  # type: ignore[misc]
    """The iterator. After a restore it has no workers until the program uses it.

    Attributes
    ----------
    resent
        While workers resume: the indices to send before those of the sampler. Else None.
    """

    _base_seed, _sampler_iter = _of_progress("seed"), _of_progress("sampled")
    resent: collections.deque[Any] | None = None
    _is_restored = _is_draining = False
    _shutdown = True
    _first_worker = 0

    def __init__(self, loader: Any) -> None:
        self.loader, self.progress = loader, EpochProgress([None] * loader.num_workers, [None] * loader.num_workers)
        self._start_workers()

    def _start_workers(self, **attributes: object) -> None:
        pipe = multiprocessing.Pipe(duplex=False)
        own = _InWorker(self.loader, list(self.progress.states), pipe[0])
        super().__init__(_Changed(self.loader, worker_init_fn=own.init, collate_fn=own.collate, **attributes))
        for worker in self._workers:  # at its exit `multiprocessing` calls `_popen` directly
            worker._popen.terminate = partial(_terminate, weakref.proxy(worker._popen), pipe)
        self._index_sampler = self.loader._index_sampler

    def __len__(self) -> int:
        return len(self.loader._index_sampler)

    def __next__(self) -> Any:
        if self._is_restored:
            if self.progress.is_over:
                raise StopIteration
            self._resume()
        return super().__next__()

    def _reset(self, loader: Any, first_iter: bool = False) -> None:
        if not first_iter:  # another epoch of persistent workers
            if self._is_restored:
                self._resume()
            self._is_draining = True  # after a `break` they have loaded further batches, and drawn numbers for them
            self._draw(len(self.progress.ahead))
            self._is_draining = False
            self.progress = EpochProgress(list(self.progress.states), self.progress.states, self.progress.seed)
        super()._reset(loader, first_iter)

    def _next_index(self) -> Any:
        if self._is_draining:
            raise StopIteration
        if self._first_worker:
            workers = itertools.cycle(range(self._num_workers))
            self._worker_queue_idx_cycle, self._first_worker = itertools.islice(workers, self._first_worker, None), 0
        index = self.resent.popleft() if self.resent else super()._next_index()
        self.progress.ahead.append(index)
        return index

    def _next_data(self) -> Any:
        progress = self.progress
        try:
            batch, worker, state, number = super()._next_data()
        except StopIteration:
            progress.is_over, progress.ahead = True, []
            raise
        except Exception:  # the program may go on after a bad sample
            self._note(None, None)
            raise
        self._note(progress.states[worker], number)
        progress.states[worker] = state
        return batch

    def _note(self, before: bytes | None, number: int | None) -> None:
        progress = self.progress
        index = progress.ahead.pop(0) if progress.ahead else None
        progress.count += 1
        progress.last = [*progress.last, (index, before, number)][-self._num_workers :]
        if progress.log is not None and self._is_map_style:
            progress.log += pickle.dumps(index)
            progress.log = progress.log if len(progress.log) <= _LONGEST_LOG else None

    @property
    def _is_map_style(self) -> bool:
        return not isinstance(self.loader.dataset, torch.utils.data.IterableDataset)

    def _draw(self, count: int) -> None:
        for _ in range(count):
            with suppress(Exception):  # the program has had it
                self._next_data()

    def restore(self, progress: EpochProgress) -> None:
        """End the workers. New ones resume at this point."""
        self._shutdown_workers()
        self.progress, self._is_restored = progress, True

    def _resume(self) -> None:
        saved, self._is_restored = self.progress, False
        if self._is_map_style and self._skip(saved):
            return
        if saved.log is not None:
            why = (
                ("its data set has state other than random number generators")
                if self._is_map_style
                else "its data set is iterable"
            )
            say_reloading(saved.count, why)
            start = replace(saved, states=list(saved.first_states), count=0, log=bytearray())
            if self._go_on(start, [*_unpickled(saved.log), *saved.ahead] if self._is_map_style else [], saved):
                return
        not_protected(
            "the data set of a DataLoader",
            "not reproducible: its workers did not load their earlier batches again, so the result would differ",
            "Seed the data set's random number generators, and keep no other state in it",
        )

    def _skip(self, saved: EpochProgress) -> bool:
        """Resume with the last batch of each worker. Return whether these are the same as before."""
        start = replace(saved, states=list(saved.states), count=saved.count - len(saved.last), log=None)
        for number, (_, before, _) in enumerate(saved.last, start.count):
            start.states[number % len(start.states)] = before
        is_same = self._go_on(start, [*(index for index, _, _ in saved.last), *saved.ahead], saved)
        self.progress.log = saved.log
        return is_same

    def _go_on(self, start: EpochProgress, indices: list[Any], saved: EpochProgress) -> bool:
        """Start workers at an earlier point, and draw up to the saved one. Return whether they arrive as before."""
        self._shutdown_workers()
        self.progress = replace(start, last=[], ahead=[], is_over=False)
        self.resent, self._first_worker = collections.deque(indices), start.count % len(start.states)
        with torch.device("cpu"):
            self._start_workers(_index_sampler=(), generator=torch.Generator())  # the seeds are drawn already
        self._draw(saved.count - start.count)
        self.resent, self._num_yielded = None, saved.count
        return [one[2] for one in self.progress.last] == [one[2] for one in saved.last]


def _unpickled(pickles: bytearray) -> Iterator[Any]:
    stream = io.BytesIO(pickles)
    while stream.tell() < len(pickles):
        yield pickle.load(stream)


def with_batches(original: Any) -> Any:
    """Return a replacement of `DataLoader._get_iterator`. Batches out of order, and DataPipes, stay PyTorch's.

    So do all in a version that lacks one of `_METHODS`. A loop then loads its batches again, or is refused.
    """
    if not all(hasattr(Batches.__base__, name) for name in _METHODS):
        return original

    def get_iterator(loader: Any) -> Any:
        is_pipe = isinstance(loader.dataset, torch.utils.data.IterDataPipe | torch.utils.data.MapDataPipe)
        if not loader.num_workers or is_pipe or not getattr(loader, "in_order", True):
            return original(loader)
        loader.check_worker_number_rationality()
        return Batches(loader)

    return get_iterator


class BatchesKind(Kind):
    """How `Batches` are saved."""

    has_hidden_state = True

    def parts(self, value: Any) -> Parts:
        """Return the loader."""
        return [(".loader", value.loader)]

    def content(self, value: Any) -> Any:
        """Return the progress."""
        return value.progress

    def hidden(self, value: Any) -> object:
        """Return the number of batches so far."""
        return value.progress.count

    def fill(self, value: Any, content: Any) -> None:
        """Restore the progress."""
        value.restore(content)


def refuse(batches: Any) -> str:
    """Return why an iterator with workers cannot be saved, and what to do."""
    leave_out = "remove persistent_workers=True, and " if getattr(batches, "_persistent_workers", False) else ""
    return (
        f"an iterator with the worker processes of a DataLoader, which would not survive a restart: {leave_out}read "
        f"all its batches in one {words().step}, or use num_workers=0"
    )


def reduce_batches(batches: Batches) -> Reduced:
    """Return how to make `Batches` again."""
    return _batches_of, (batches.loader,), batches.progress, None, None, Batches.restore


def _batches_of(loader: Any) -> Batches:
    """Return an iterator to restore. A loader with persistent workers has only one."""
    batches = vars(loader).get("_iterator")
    if not isinstance(batches, Batches):
        batches = Batches.__new__(Batches)
        batches.loader = loader
        if vars(loader).get("persistent_workers"):
            loader._iterator = batches
    return batches
