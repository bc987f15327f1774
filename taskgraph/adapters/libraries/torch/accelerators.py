"""The device of a rank, the generators of random numbers of all devices, and what their exceptions mean."""

from __future__ import annotations

import re
import threading
from importlib import import_module
from typing import Any

from taskgraph.adapters.arrays import Cause

torch: Any = import_module("torch")

_LONGEST_SEED = 1 << 32
"""A longer seed is one that PyTorch has drawn itself. It draws a shorter one in one of some billion processes."""

_OF_PROGRAM = re.compile(
    r"out of memory|device-side assert\b|illegal memory access|illegal instruction|misaligned address|no kernel image"
    r"|invalid (argument|configuration|device ordinal|usage)|too many resources|stream is capturing|during capture"
    r"|Duplicate GPU|invalid device function",
    re.IGNORECASE,
)
"""Errors of a device that a kernel or a call causes, on any host. Advice on "device-side assertions" is none."""
_FAILED_LAUNCH = "unspecified launch failure"
"""On ROCm this is how a failed assertion in a kernel shows, as for an index out of range."""
_OF_HARDWARE = re.compile(
    r"uncorrectable (ECC|NVLink)|busy or unavailable|fallen off the bus|GPU is lost|unspecified launch failure"
    r"|No (CUDA|HIP) GPUs are available|no (CUDA|ROCm)-capable device|CUDA unknown error"
    r"|CUDA driver initialization failed|system not yet initialized|unhandled cuda error",
    re.IGNORECASE,
)
"""Failures of a device that PyTorch may raise as a plain RuntimeError, or as an error of NCCL."""
_OF_OTHERS = re.compile(
    r"Timed out waiting \d+ms|DataLoader worker \(pid \d+\) is killed by signal: (Killed|Terminated)"
)
"""A timeout of gloo, and the death of a worker by a signal from outside."""


def fault_in(error: BaseException) -> Cause | None:
    """Return what has failed if PyTorch raises an exception. None: the program."""
    if not isinstance(error, RuntimeError) or isinstance(error, torch.OutOfMemoryError):
        return None
    text = str(error)
    is_rocm = "HIP error" in text or torch.version.hip is not None
    if _OF_PROGRAM.search(text) or (is_rocm and _FAILED_LAUNCH in text):
        return None
    if _OF_HARDWARE.search(text) or isinstance(error, getattr(torch, "AcceleratorError", ())):
        return Cause.DEVICE
    is_of_group = isinstance(error, getattr(torch.distributed, "DistError", ()))
    return Cause.UNKNOWN if is_of_group or _OF_OTHERS.search(text) else None


def accelerator_type() -> str | None:
    """Return the type of the accelerator that PyTorch was built for, such as ``"cuda"``, or None."""
    try:
        return str(torch.accelerator.current_accelerator().type)
    except (AttributeError, RuntimeError):  # without one, PyTorch 2.6 raises, and later versions return None
        return None


def _devices() -> Any:
    """Return the module of the accelerator, such as `torch.cuda`, or None."""
    accelerator = accelerator_type()
    return None if accelerator is None else torch.get_device_module(accelerator)


def select_device(local_rank: int) -> Any:
    """Make the device of a rank the current one, and return it."""
    if _devices() is None or not torch.accelerator.is_available():
        return torch.device("cpu")
    index = local_rank % torch.accelerator.device_count()
    torch.accelerator.set_device_index(index)
    return torch.device(accelerator_type(), index)


def uses_devices() -> bool:
    """Return whether this process has begun to use an accelerator."""
    devices = _devices()
    return hasattr(devices, "is_initialized") and bool(devices.is_initialized())


def _tensor_of(state: bytes) -> Any:
    return torch.frombuffer(bytearray(state), dtype=torch.uint8)


_READING = threading.RLock()
"""PyTorch holds the mutex of its generator while it makes the tensor for the state. A garbage collection at that moment
may pass the GIL to another thread, such as a rank of `taskgraph.testing.run`, which would keep it while it waits for
the mutex. A thread that waits for this lock gives the GIL back."""


_FIRST_WORD = 24
"""The offset of the Mersenne Twister's words in the state of the CPU's generator."""


class DefaultGenerators:
    """The generators of the CPU and of all devices, and the id of the next hook, by which a restart finds it."""

    def objects(self) -> dict[str, object]:
        """Return the generator that a program may have in a variable."""
        return {"torch.default_generator": torch.default_generator}

    def take(self) -> Any:
        """Return the states. A program need not make its own device the current one, so all devices count."""
        with _READING:
            own = torch.get_rng_state().numpy().tobytes(), torch.utils.hooks.RemovableHandle.next_id
        if not uses_devices() or not hasattr(devices := _devices(), "get_rng_state"):
            return own
        return *own, [devices.get_rng_state(index).numpy().tobytes() for index in range(devices.device_count())]

    def restore(self, state: Any) -> None:
        """Set the states."""
        numbers, torch.utils.hooks.RemovableHandle.next_id, *more = state or (None, 0)
        if numbers is not None:
            torch.set_rng_state(_tensor_of(numbers))
        if more and isinstance(more[0], bytes):  # an earlier release has saved only that of the current device
            torch.cuda.set_rng_state(_tensor_of(more[0]))
        elif more and (devices := _devices()) is not None:
            for index, one in enumerate(more[0][: devices.device_count()]):
                devices.set_rng_state(_tensor_of(one), index)

    def seed(self, seed: int) -> None:
        """Seed the generators of the CPU and of all devices."""
        if _devices() is None:
            torch.default_generator.manual_seed(seed)  # `torch.manual_seed` formats a stack for each kind of device
        else:
            torch.manual_seed(seed)

    def positions(self) -> dict[str, object]:
        """Return the state of each generator, without the id of the next hook."""
        of_cpu, _, *of_devices = self.take()
        states = enumerate(of_devices[0] if of_devices else ())
        return {"torch": of_cpu} | {f"torch on device {index}": state for index, state in states}

    def is_seeded(self) -> bool:
        """Return whether the script has seeded PyTorch."""
        return bool(torch.initial_seed() < _LONGEST_SEED)

    def take_marking(self) -> bytes:
        """Return the state of the CPU's generator, and change bits of it that no draw reads (the first word's)."""
        with _READING:
            state = torch.get_rng_state()
        found = bytes(state.numpy().tobytes())
        word = state.numpy()[_FIRST_WORD : _FIRST_WORD + 4].view("u4")
        word[:] = word & 0x80000000 | (word + 1) & 0x7FFFFFFF
        torch.set_rng_state(state)
        return found

    def is_just_seeded(self) -> bool:
        """Return whether nothing has been drawn on the CPU since the last seed."""
        return bool(self.take()[0] == self.seeded(torch.initial_seed())[0])

    def seeded(self, seed: int) -> Any:
        """Return the state that follows from a seed."""
        state = torch.Generator().manual_seed(seed).get_state()
        return state.numpy().tobytes(), torch.utils.hooks.RemovableHandle.next_id
