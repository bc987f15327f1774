"""A deterministic simulation in which the code of `core.protocol` runs through seeded schedules of failures."""
