"""skorch, tested with 1.4: a net hides its module and optimizer in a nested pickle, which cuts them off from others."""

from __future__ import annotations

from taskgraph.adapters import declare, reduce_by_attributes

declare("skorch.net.NeuralNet", by_attributes=True, reduce_state=reduce_by_attributes)
