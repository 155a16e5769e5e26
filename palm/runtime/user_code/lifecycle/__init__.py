"""Runs the methods that do not handle a message: lifecycle hooks and health checks."""
