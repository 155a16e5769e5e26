"""Writes the results of a job to files, and publishes each exactly once."""
