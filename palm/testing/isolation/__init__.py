"""Keeps the state of one run from reaching the next, and that of one simulated process from reaching another.

`module_state` separates and resets the globals of the user's modules, except for the `shared_names` that the test uses.
`environment` restores the environment variables and the `random` module.
"""
