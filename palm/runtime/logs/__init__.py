"""Keeps the log records of a server instance, and passes them between processes."""
