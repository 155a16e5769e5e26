"""Benchmarks for capacity planning: the costs of a worker, and the simulator's speed and predictions."""
