"""Sends calls, jobs and store requests, receives their results, and saves dead letters.

The clients, a server's nested calls, tasks, named jobs and the gateway all send their messages through this package.
"""
