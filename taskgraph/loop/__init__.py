"""Programs with a main loop, whose variables are saved between two steps."""
