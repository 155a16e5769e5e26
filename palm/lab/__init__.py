"""Tools that are built on many simulated runs: running many seeds, checking determinism, capacity planning, calibrating
the simulator, minimizing failing scenarios, and mutation testing.
"""
