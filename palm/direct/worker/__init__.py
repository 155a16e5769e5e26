"""The part of a direct job that runs in each instance of the server, starting at `queue.py`."""
