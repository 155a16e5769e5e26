"""PALM: clusters of streaming RPC servers that lose no message, in production and in a simulator.

Its names are loaded when the first of them is asked for: pytest and the command line import this package in many
processes that need none.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from palm.public import *  # noqa: F403  # its list is below
else:

    def __getattr__(name):
        if name in __all__:
            return getattr(import_module("palm.public"), name)
        if not name.startswith("_"):
            try:
                return import_module(f"palm.{name}")  # `import palm` is enough for `palm.errors`
            except ModuleNotFoundError as error:
                if error.name != f"palm.{name}":
                    raise
        raise AttributeError(f"module 'palm' has no attribute {name!r}")

    def __dir__():
        """What prompts and notebooks complete."""
        return sorted({*globals(), *__all__})


# ruff: noqa: F405
__all__ = [
    "AsyncClient",
    "AsyncStore",
    "ButterflyServer",
    "Client",
    "DeadLettered",
    "DeadlineExpired",
    "FateUnknown",
    "Forbidden",
    "HandlerFailed",
    "Job",
    "JobCancelled",
    "Ledger",
    "MessageFailed",
    "NoSuchFunction",
    "NoSuchServer",
    "PalmError",
    "PartFailed",
    "PayloadTooLarge",
    "ReduceServer",
    "RegisteredServer",
    "RegistryUnavailable",
    "ScatterGatherServer",
    "SinkServer",
    "SourceServer",
    "Store",
    "StoreRefused",
    "StoreUnavailable",
    "WaitTimeout",
    "WatchGap",
    "function",
    "run_server",
]
