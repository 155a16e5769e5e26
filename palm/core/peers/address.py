"""Helpers for the network addresses on which processes listen.

The address of an encrypted listener includes the listener's public key: `tcp://KEY@host:port`.
"""

from __future__ import annotations

import re
from functools import lru_cache
from ipaddress import ip_address
from typing import Final

_KEY: Final = re.compile(r"[0-9a-f]{64}")


def is_key(text: object) -> bool:
    """Whether `text` is a public key in PALM's format: 32 bytes as lowercase hexadecimal."""
    return isinstance(text, str) and _KEY.fullmatch(text) is not None


def with_key(address: str, key: str) -> str:
    """Add a public key to an address: `tcp://host:port` becomes `tcp://KEY@host:port`. If `key` is empty, the address
    is returned unchanged.
    """
    scheme, _, host_port = address.partition("://")
    return f"{scheme}://{key}@{host_port}" if key else address


def without_key(address: str) -> tuple[str, str]:
    """Split an address into the plain address and the key, which is "" if the address is not encrypted."""
    scheme, _, rest = address.partition("://")
    key, _, host_port = rest.rpartition("@")
    return f"{scheme}://{host_port}", key


@lru_cache(256)  # called for every gateway request
def is_loopback(host: str) -> bool:
    """Whether the host is a loopback address or "localhost". Host names other than "localhost" are not resolved, and
    never count as loopback addresses.
    """
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
