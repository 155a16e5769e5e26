"""Generates random peer IDs for real processes."""

from __future__ import annotations

from secrets import token_hex

from palm.core.message import Peer
from palm.wire.fragments import joining


def new_peer() -> Peer:
    return joining(token_hex(10))
