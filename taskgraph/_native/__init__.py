"""The compiled hot path: channels, the MPI transport, commits and snapshots.

It also has what only C can do. The folders without an ``__init__.py`` are plain C libraries. It may import
`core.tasks`, and all layers below. Read `channels/channel.pyx` first.
"""
