"""Benchmarks of named jobs that keep a state for each key, beside Bytewax."""
