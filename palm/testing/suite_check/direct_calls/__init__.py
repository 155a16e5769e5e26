"""Checks the servers' functions, Django tasks and Celery tasks that a test runs in its own process.

`hooks` records such a call as a request to the application in `delivery`, so the replay of requests can overlap it.
`verdicts` then does what a queue does after a crash.
"""
