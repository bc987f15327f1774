"""It has only functions for other compiled modules."""
