"""Implements `Simulation.serve_web`, which runs an ASGI or WSGI application as simulated processes.

`pool.py` starts the processes of `process.py`, and chooses one for each request. The test's httpx clients use the
transports of `transport.py`, and reach a process over the simulated network through `connection.py`. `libraries.py`
gives each process its own PALM clients, connection pools and event loops. Only `transport.py` imports httpx.

`realistic=True` adds `realistic_connection.py` and `after_response.py`. `summary.py` has the notes for pytest.
"""
