"""The dispatcher, which claims a server's tasks, runs them and stores their outcomes. Start at `dispatcher.py`."""
