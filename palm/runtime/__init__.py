"""Runs nodes and user code. The same code is used in production and in the simulator."""
