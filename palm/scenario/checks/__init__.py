"""Checks on a finished run, and the resulting verdict."""
