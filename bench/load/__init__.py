"""Workloads with slow functions, for PALM and for Celery and Dask if they are installed (`pip install -e
'.[bench]'`)."""
