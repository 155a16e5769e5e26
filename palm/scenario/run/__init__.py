"""Runs a scenario's load, faults and script, in the simulator or on real processes."""
