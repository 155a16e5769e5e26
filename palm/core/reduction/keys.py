"""The keys of a reduction. Two keys are the same if they are equal in Python, as in a dict.

A key's encoding cannot decide that: `None` and `""` have the same bytes, and `1` and `1.0` do not. Every key that is
not `bytes` therefore also has an *identity*, a text that is the same for equal keys and differs for all others.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from hashlib import blake2b

MAX_IDENTITY_LENGTH = 64
"""An identity of more characters is replaced by its hash."""


@dataclass(slots=True, unsafe_hash=True)
class EncodedKey:
    """A key that is neither `bytes` nor `str`, such as a number or a tuple."""

    encoded: bytes = field(compare=False)
    identity: str

    def __len__(self) -> int:
        return len(self.encoded)


Key = bytes | str | EncodedKey

NONE_KEY = EncodedKey(b"", "None")


def encoding_and_identity(key: Key) -> tuple[bytes, str]:
    """Return the two forms in which a key travels. The identity of a `bytes` key is empty."""
    if isinstance(key, bytes):
        return key, ""
    encoded, identity = (key.encode(), "'" + key) if isinstance(key, str) else (key.encoded, key.identity)
    if len(identity) > MAX_IDENTITY_LENGTH:
        identity = blake2b(identity.encode(), digest_size=MAX_IDENTITY_LENGTH // 2).hexdigest()
    return encoded, identity
