"""`comm`, and all that speaks the language of mpi4py."""
