"""Checks the functions that ordinary simulator tests call, by running the tests again with a message delivered twice.

Such a test is deterministic and builds its own world, so nothing is recorded or forked. `planner` notes the `calls`
that write while the suite runs. Afterwards `judge` chooses faults for each, `runs` repeats the test with one of them,
and `comparison` decides what the resulting state means.
"""
