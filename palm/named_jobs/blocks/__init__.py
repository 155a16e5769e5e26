"""Sends the rows of an ordinary file job in blocks while its function is quick. See docs/internals/direct-jobs.md."""
