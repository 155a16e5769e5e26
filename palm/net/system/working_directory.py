"""Reads the working directory, which may no longer exist."""

import os


def working_directory() -> str:
    """Return the working directory, or "" if it has been deleted."""
    try:
        return os.getcwd()
    except OSError:
        return ""
