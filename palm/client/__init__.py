"""The two public clients, `Client` and `AsyncClient`."""
