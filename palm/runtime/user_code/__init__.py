"""Finds, configures and calls user functions, and turns their results into outcomes."""
