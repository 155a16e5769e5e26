"""Simulated clocks, random numbers, and the identity of the machine."""
