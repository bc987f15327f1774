"""Tell trials apart by what they train: their model and loss, their data, their schedule and their callbacks.

A job continues a stored one only if all of these are the same. So more steps continue a job only if none of them
depends on that number, as the length of a schedule may.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from types import FunctionType, MethodType

from taskgraph.state.finding.digest import checksum
from taskgraph.state.registry.adapter import libraries
from taskgraph.training.fingerprint import Fingerprint, FingerprintRules
from taskgraph.training.holders import STORED_VERSIONS, ArrayCopy, digest_of
from taskgraph.training.recipe import Recipe
from taskgraph.training.scan import Scan

_STEPS = "its steps"
_IS_LENGTH = re.compile(r"(steps?|epochs?|passes|iter\w*|total\w*|warm\w*|every|interval)['\]]*$", re.IGNORECASE).search
"""Checkpoints have the integers with such names apart from the other values, as they have those of a schedule."""
_IS_DERIVED = re.compile(r"\._(?!schedulers)|\.base_lrs").search
"""A schedule computes these attributes from its others."""


def _is_no_path(path: str, value: object) -> bool:
    return not isinstance(value, os.PathLike) and not (isinstance(value, str) and os.sep in value)


def _is_no_output(path: str, value: object) -> bool:
    """Leave out what callbacks mostly use for their output: texts, and the objects of libraries, such as loggers."""
    is_number = isinstance(value, int | float) and not re.search(r"\.\d+\b", path)  # a list is mostly a history
    return is_number or isinstance(value, FunctionType | MethodType)


_OF_LOSS = FingerprintRules(_is_no_path, _IS_LENGTH)
_OF_DATA = FingerprintRules(lambda path, value: True, _IS_LENGTH)
_OF_SCHEDULES = FingerprintRules(lambda path, value: not _IS_DERIVED(path), lambda path: True, has_code=False)
_OF_CALLBACKS = FingerprintRules(_is_no_output, _IS_LENGTH)


class Objective:
    """What a trainer trains, at the start of its job.

    Parameters
    ----------
    weights, buffers
        Digests of their initial values, for each of the `STORED_VERSIONS`. The weights count only if the script has
        seeded PyTorch, as do the arrays of the loss.
    """

    def __init__(self, recipe: Recipe, trainer: object, weights: list[int], buffers: list[int]) -> None:
        self._steps, self.weights, self.buffers = recipe.steps, weights, buffers
        stops = {id(one) for one in (trainer, recipe.model, recipe.data, *recipe.optimizers, *recipe.schedules)}

        def part(roots: Mapping[str, object], rules: FingerprintRules, *extras: object) -> Fingerprint:
            return Fingerprint(roots, Scan({}, roots, stops - set(map(id, roots.values()))), rules, *extras)

        model, loss = {"model": recipe.model}, {"loss": recipe.loss}
        scan, arrays = Scan(model, loss, stops - {id(recipe.model)}), []
        if libraries.generators["torch"].is_seeded():
            copies = [one.found for one in scan.holders if isinstance(one, ArrayCopy) and not one.is_saved]
            for version, digest in zip(STORED_VERSIONS, weights, strict=True):
                arrays.append((digest, sorted(digest_of(one, version=version) for one in copies)))
        sampler = recipe.sampler
        data = {"data": recipe.data, "collate": recipe.collate, "sampler": sampler and sampler.source}
        order = sampler and checksum(sampler.indices(0).tobytes())
        samples = [(digest_of(recipe.data, only_arrays=True, version=one), order) for one in STORED_VERSIONS]
        schedules = {f"schedule[{at}]": one for at, one in enumerate(recipe.schedules)}
        callbacks = {"after_step": recipe.after_step, "after_eval": recipe.after_eval, "state": recipe.state}
        self._parts = {
            "model or loss": Fingerprint(model | loss, scan, _OF_LOSS, *arrays),
            "data": part(data, _OF_DATA, *[(recipe.batches.samples, one) for one in samples]),
            "schedule": part(schedules, _OF_SCHEDULES),
            "callbacks": part(callbacks, _OF_CALLBACKS),
        }

    def digests(self) -> dict[str, int]:
        """Return what a checkpoint stores."""
        digests = {f"{name}: {key}": one for name, part in self._parts.items() for key, one in part.digests().items()}
        return digests | {_STEPS: self._steps}

    def differences(self, saved: Mapping[str, int]) -> list[str]:
        """Return the parts that differ from the `digests` of a checkpoint. An older checkpoint does not tell."""
        if _STEPS not in saved:
            return []
        return [
            name
            for name, part in self._parts.items()
            if not part.matches({key.removeprefix(f"{name}: "): one for key, one in saved.items()})
        ]
