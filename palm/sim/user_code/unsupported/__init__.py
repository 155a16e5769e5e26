"""Refuses or reports the calls that the simulator cannot simulate."""
