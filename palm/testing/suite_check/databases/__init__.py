"""Copies of a test's database, which replays restore and compare."""
