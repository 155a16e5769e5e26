"""Generates random peer IDs for real processes."""

from __future__ import annotations

from secrets import token_hex

from palm.core.message import Peer
from palm.wire.fragments import with_reassembly_flag


def new_peer() -> Peer:
    return with_reassembly_flag(token_hex(10))
