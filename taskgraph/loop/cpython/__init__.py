"""All that depends on the version of Python: bytecode and frames."""
