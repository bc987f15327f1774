"""What a snapshot records of the way to a step, and what happens if the program has changed since."""
