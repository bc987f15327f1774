"""`taskgraph.pool`, an executor whose calls run on all ranks: a ready-made graph.

It may import `graph` and the layers below it. Read `tasks.py` first. It composes an epoch, in which `dealer.py` hands
calls to each rank's `station.py`. `keys.py` decides which recorded result may answer a call.
"""
