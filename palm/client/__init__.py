"""The two public clients, `Client` and `AsyncClient`."""

from importlib import import_module


def __getattr__(name: str) -> object:
    """Provide `palm.client.Client`, the name that pickles of release 0.1.0 use."""
    if name != "Client":
        raise AttributeError(f"module 'palm.client' has no attribute {name!r}")
    return import_module("palm.client.client").Client
