"""Addresses of who listens. One may name its public key: `tcp://KEY@host:port`. Without a key the link is open."""

from __future__ import annotations

import re
from functools import lru_cache
from ipaddress import ip_address
from typing import Final

_KEY: Final = re.compile(r"[0-9a-f]{64}")


def is_key(text: object) -> bool:
    """Whether it is a public key as PALM writes it: 32 bytes in hexadecimal digits."""
    return isinstance(text, str) and _KEY.fullmatch(text) is not None


def with_key(address: str, key: str) -> str:
    """`address` is one without a key."""
    scheme, _, place = address.partition("://")
    return f"{scheme}://{key}@{place}" if key else address


def without_key(address: str) -> tuple[str, str]:
    """The plain address, and the key ("" where the link is open)."""
    scheme, _, rest = address.partition("://")
    key, _, place = rest.rpartition("@")
    return f"{scheme}://{place}", key


@lru_cache(256)  # each request to a gateway asks
def is_loopback(host: str) -> bool:
    """Whether the host is this machine only. False for names, which may be anywhere."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
