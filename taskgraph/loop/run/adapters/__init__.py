"""What only `taskgraph.run` needs to know of other libraries. The files are loaded like `taskgraph.loop.adapters`."""

from taskgraph.loop.state.adapter import offer_package

offer_package(__name__, __path__)
