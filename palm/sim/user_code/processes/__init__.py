"""The state of each simulated process, and its child processes."""
