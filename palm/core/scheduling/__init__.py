"""Decides which message goes where, and when. See docs/internals/scheduling.md."""
