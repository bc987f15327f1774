"""`taskgraph.steps`: one line protects a program that has its own communicators."""
