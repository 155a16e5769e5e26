"""Runs user functions in a pool of child processes."""
