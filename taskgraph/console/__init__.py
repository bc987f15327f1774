"""What a job shows to people: its progress, survived failures, and why it failed."""
