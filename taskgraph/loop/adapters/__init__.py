"""All that taskgraph knows of other libraries. Each file is named after one, and is loaded when that is imported."""

from taskgraph.loop.state.adapter import load_with, offer_package

offer_package(__name__, __path__)
load_with("torch")  # the workers of a loader may start before the first loop
