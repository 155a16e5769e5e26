"""Runs the client and server state machines (nodes) and user code, both in production and in the simulator."""
