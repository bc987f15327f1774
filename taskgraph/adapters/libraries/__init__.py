"""All that taskgraph knows of other libraries.

Each file is named after one, and is loaded when that is imported. Those that begin with an underscore are shared by
several. Read `emcee.py` first.
"""

from taskgraph.state.adapter import load_with, offer, offer_package


def offer_adapters() -> None:
    """Let each adapter be loaded once its library is imported."""
    offer_package(__name__, __path__)
    offer("pytorch_lightning", f"{__name__}.lightning")
    load_with("h5py")  # the driver of a graph may empty a file before the job
    load_with("torch")  # the workers of a loader may start before the first loop
