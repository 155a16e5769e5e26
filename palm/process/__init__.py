"""The `palm run` process: startup, signals, the supervisor and restarts."""
