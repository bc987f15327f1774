"""All that taskgraph knows of other libraries. Each file is named after one, and is loaded when that is imported."""

from taskgraph.loop.state.adapter import offer_package

offer_package(__name__, __path__)
