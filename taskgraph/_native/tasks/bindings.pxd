"""Check whether a task still refers to its protected arrays."""

cpdef Py_ssize_t first_changed(list tasks, Py_ssize_t start=*) except -2
