"""Turns the files that match a glob into the messages of a job."""
