"""What only `taskgraph.run` needs to know of other libraries.

The files are loaded like those of `taskgraph.adapters.libraries`. Read `torch.py` first.
"""

from taskgraph.state.adapter import offer_package

offer_package(__name__, __path__)
