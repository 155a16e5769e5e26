"""Lets a simulated worker take the same path for typed rows as a real one."""

from __future__ import annotations

import pytest

from palm.direct.worker.flat_functions import FlatFunction


def take_fast_path(patch: pytest.MonkeyPatch) -> None:
    """Stop tracing flat functions, because the timeline needs JSON for rows with dates, decimals or `rpc`."""
    patch.setattr(FlatFunction, "wrap_method", lambda self, wrap: None)
