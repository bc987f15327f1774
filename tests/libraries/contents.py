"""What the files of a program contain, without the times and paths that differ from run to run."""

from __future__ import annotations

import json
import re


def _hdf5(path):
    import h5py

    found = {}

    def note(name, one):
        if isinstance(one, h5py.Dataset) and "wall_time" not in name:
            found[name] = one.shape, one[()].tobytes()

    with h5py.File(path, "r") as file:
        file.visititems(note)
    return found


def _torch(path):
    import torch

    def plain(value):
        if isinstance(value, dict):
            return {key: plain(one) for key, one in value.items() if "path" not in str(key) and key != "best_k_models"}
        if isinstance(value, list | tuple):
            return [plain(one) for one in value]
        return value.tolist() if hasattr(value, "tolist") else value

    return plain(torch.load(path, weights_only=False))


def _trainer_state(path):
    state = json.loads(path.read_text())
    state["log_history"] = [
        {key: one[key] for key in one if not re.search("runtime|second", key)} for one in state["log_history"]
    ]
    return state


def _content(path):
    if path.name == "trainer_state.json":
        return _trainer_state(path)
    if path.name in ("training_args.bin", "archive.bin", "model.zip"):  # has times. The program prints what it holds
        return None
    if path.suffix == ".dcd":
        return re.sub(rb"Created \w{3} .{20}", b"", path.read_bytes())
    readers = {".h5": _hdf5, ".pt": _torch, ".pth": _torch, ".ckpt": _torch}
    return readers.get(path.suffix, lambda path: path.read_bytes())(path)


def contents_of(folder):
    """Return the content of each file below a folder, by its relative path."""
    paths = [path for path in folder.rglob("*") if path.is_file() and path.suffix != ".py"]
    return {str(path.relative_to(folder)): _content(path) for path in paths if ".taskgraph-outputs" not in path.parts}
