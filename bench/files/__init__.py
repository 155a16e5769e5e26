"""Benchmarks of named jobs on local files, ordinary and direct, beside Spark."""
