"""Benchmarks of load balancing with slow functions, beside Celery, Dask and one ideal queue."""
