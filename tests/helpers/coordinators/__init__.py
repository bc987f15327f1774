"""A coordinator in memory for tests, and the tests that every coordinator passes."""
