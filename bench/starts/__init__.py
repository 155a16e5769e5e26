"""The start of a script and of a worker, and reloading."""
