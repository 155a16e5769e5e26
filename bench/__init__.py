"""Benchmarks that run each workload on PALM and on a baseline in the same run. They are not part of the package."""
