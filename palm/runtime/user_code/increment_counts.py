"""`IncrementCounts`, which numbers a message's increments of each key, and stores those numbers in a task's checkpoint.

The store recognizes a repeated increment by its number. A run that continues from a checkpoint must therefore continue
to count from there, or its new increments would pass for repeats of the first ones.

The counts follow the checkpoint's JSON as whitespace, which has four characters and so serves as base 4. They are thus
stored and lost together with their value, and every reader of progress skips them, in any language and release.
"""

from __future__ import annotations

from hashlib import blake2b

from palm.core.store.key_value import MAX_INCREMENTS

_DIGITS = " \t\n\r"
_FROM_HEX = str.maketrans({f"{digit:x}": _DIGITS[digit // 4] + _DIGITS[digit % 4] for digit in range(16)})
_TO_BASE_4 = bytes.maketrans(_DIGITS.encode(), b"0123")

_DIGEST_BYTES = 6
_COUNT_BITS = 32
_ENTRY_LENGTH = (8 * _DIGEST_BYTES + _COUNT_BITS) // 2


class IncrementCounts:
    """How often one message has incremented each key. Several threads may call `add` at once.

    Keys are kept in two generations of `MAX_INCREMENTS`, which bounds the checkpoint. By the time that a key is
    dropped, the store has forgotten its increments too.
    """

    def __init__(self) -> None:
        self._counts: dict[int, int] = {}
        """The counts by the digest of their key."""
        self._older_counts: dict[int, int] = {}
        self._encoded = bytearray()
        """The entries of both generations, updated in place so that a checkpoint costs little more than one copy."""
        self._offsets: dict[int, int] = {}
        self._changed: dict[int, None] = {}
        """The digests whose entries are out of date."""
        self._is_restored = False

    def add(self, key: str) -> int:
        """Count an increment of the key, and return its number, starting at 1."""
        digest = int.from_bytes(blake2b(key.encode(errors="surrogatepass"), digest_size=_DIGEST_BYTES).digest())
        counts = self._counts
        counts.setdefault(digest, self._older_counts.get(digest, 0))
        count = counts[digest] = counts[digest] + 1  # without a call, at which Python could switch threads
        self._note_change(digest)
        return count

    def append_to(self, value: bytes) -> bytes:
        """Return the checkpoint that consists of this JSON and the counts."""
        self._encode_changes()
        return value + self._encoded

    def restore(self, checkpoint: bytes) -> None:
        """Continue from the counts in a checkpoint. Only the first call has an effect."""
        if self._is_restored:
            return
        self._is_restored = True
        digits = checkpoint[len(value_in(checkpoint)) :].translate(_TO_BASE_4)
        for end in range(_ENTRY_LENGTH, len(digits) + 1, _ENTRY_LENGTH):
            digest, count = divmod(int(digits[end - _ENTRY_LENGTH : end], 4), 1 << _COUNT_BITS)
            # The increments that this run has made so far are repeats, so the checkpoint's counts include them.
            self._counts[digest] = max(count, self._counts.get(digest, 0))
            self._note_change(digest)

    def _note_change(self, digest: int) -> None:
        self._changed[digest] = None
        if len(self._counts) >= MAX_INCREMENTS:
            self._encode_changes()
            del self._encoded[: len(self._older_counts) * _ENTRY_LENGTH]
            self._older_counts, self._counts, self._offsets = self._counts, {}, {}

    def _encode_changes(self) -> None:
        while self._changed:
            digest, _ = self._changed.popitem()
            count = self._counts.get(digest) or self._older_counts.get(digest, 0)
            entry = f"{digest << _COUNT_BITS | count:0{_ENTRY_LENGTH // 2}x}".translate(_FROM_HEX)
            offset = self._offsets.setdefault(digest, len(self._encoded))
            self._encoded[offset : offset + _ENTRY_LENGTH] = entry.encode()


def value_in(checkpoint: bytes) -> bytes:
    """Return a checkpoint's JSON, without the counts."""
    return checkpoint.rstrip(_DIGITS.encode())
