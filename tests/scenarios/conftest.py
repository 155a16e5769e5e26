"""Runs the simulations at low priority, so that they do not starve other test processes."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

CAP_SYS_NICE = 1 << 23


@pytest.fixture(autouse=True)
def low_priority() -> Iterator[None]:
    """Lower this process's priority if it can be restored. Real servers must renew leases, while simulations can
    wait.
    """
    status = Path("/proc/self/status").read_text()
    if not int(status.partition("CapEff:")[2].split()[0], 16) & CAP_SYS_NICE:
        yield
        return
    original = os.getpriority(os.PRIO_PROCESS, 0)
    os.setpriority(os.PRIO_PROCESS, 0, min(original + 10, 19))
    yield
    os.setpriority(os.PRIO_PROCESS, 0, original)
