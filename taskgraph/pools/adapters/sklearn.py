"""Remove what scikit-learn creates anew for each call without need."""

from __future__ import annotations

from typing import Any


def without_unused_context(function: object, keywords: dict[str, Any]) -> dict[str, Any]:
    """Return the keywords of a call, without a `CallbackContext` that has no callbacks.

    Since scikit-learn 1.9, each fit of a search gets such a context. It contains a UUID and times, so no key would ever
    match. It also links to the contexts of all other fits, so pickling them would take quadratic time.
    """
    context = keywords.get("callback_ctx")
    if context is None or getattr(context, "_callbacks", True):
        return keywords
    name = getattr(function, "__module__", None), getattr(function, "__name__", None)
    if name != ("sklearn.model_selection._validation", "_fit_and_score"):
        return keywords
    return keywords | {"callback_ctx": None, "caller": None}  # only callbacks receive the caller


def keeps_arguments(module: str | None) -> bool:
    """Return whether a module's generators for joblib leave their data unchanged, so that one reading suffices."""
    return module == "sklearn.utils.parallel"


def is_same_wrapper(one: object, other: object) -> bool:
    """Return whether scikit-learn's ``delayed`` has wrapped the same function with the same settings twice."""
    cls = type(one)
    if cls is not type(other) or (cls.__module__, cls.__name__) != ("sklearn.utils.parallel", "_FuncWrapper"):
        return False
    ours, theirs = vars(one), vars(other)
    return ours.keys() == theirs.keys() and all(ours[name] is theirs[name] for name in ours)
