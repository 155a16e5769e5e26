"""Direct jobs, in which the workers read and write the files, and the client only sends them splits of the input.

`job.py` runs in the client, and `worker.py` in each instance. docs/internals/journal.md explains how they commit.
"""
