"""Saves dead letters, in a local file or in the journal."""
