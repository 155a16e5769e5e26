"""Prepares a user's project for a command that runs it without a test, and keeps it away from real data.

`guard` confines the process to the folders of `run_files`. `setup_function` and `django_project` prepare each run. The
servers are imported by `palm.cli.guarded_loading`, because that needs the loader of `palm run`.
"""
