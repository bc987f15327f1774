"""What the pickler of a pool's calls adds to cloudpickle."""

import threading
from functools import cached_property

from taskgraph.pools.pickling import CallPickler, load_parts


def test_a_class_of_the_script_may_have_a_cached_property():
    class Model:
        @cached_property
        def size(self):
            return 3

    Model.size.lock = threading.RLock()  # as in Python 3.11
    [copy], _ = load_parts([CallPickler(None, {}, False).dumps(Model())], {})
    assert type(copy) is not Model and copy.size == 3 and vars(copy) == {"size": 3}
