"""Records what user code does in a simulation, and explains failures in terms of the user's messages and source
lines.
"""
