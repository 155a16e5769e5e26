"""The part of a direct job that runs in the client, starting at `job.py`."""
