"""`taskgraph.pool`, an executor whose calls run on all ranks: a ready-made graph.

It may import `graph` and the layers below it. Read `tasks.py` first. It composes an epoch, in which the dealer hands
calls to each rank's station. `messages.py` defines what flows between the processes::

    process of main              rank of task 0                 every rank                   its worker
    +----------------+ MainSetup +------------+                 +---------+   WorkerSetup   +------------+
    | RemoteExecutor |<----------|   Dealer   |  StationOrders  | Station |   CallBatch     | CallRunner |
    |                |           |            |---------------->|         |---------------->|            |
    | packs calls,   | FromMain  | Bookkeeper |                 | queues  |                 | seeds and  |
    | completes      |---------->| and its    |<----------------| and     |<----------------| watches    |
    | futures        |<----------| records    |  StationReport  | times   |   FromWorker    | each call  |
    +----------------+  ToMain   +------------+                 +---------+                 +------------+
            |          (socket)                (MPI, each epoch)             (socket)             ^
            +------------------- large arrays: one file for each host (HostBlobs) ----------------+

Under plain ``python``, `inline.py` connects an executor directly to a `Bookkeeper` and a `CallRunner`.

- What a call sees: `calls.py`, `pickling.py`, `memmaps.py`, `process_state.py`, `script.py`, `settings.py` and
  `lasting.py`.
- Which recorded result may answer it: `keys.py`, `sources.py` and `records.py`.
- Where the pool differs from the built-in `map`, and says so: `effects.py`, `awaited.py` and `output_files.py`.
"""
