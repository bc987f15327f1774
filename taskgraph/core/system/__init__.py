"""What the machine and MPI offer: processes, memory, files and connections.

These differ between sites, and the folders above need not know how. It may import `_native`, and all layers below. Read
`processes.py` first.
"""
