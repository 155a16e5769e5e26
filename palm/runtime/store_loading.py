"""Builds a store's content from the records of a `--db` directory or of a saved copy."""

from __future__ import annotations

from typing import AsyncIterator

from palm.core.store.key_value import StoreContent
from palm.errors import BadFrame, StorageError
from palm.wire.store import DiskReader

REPLICA_NAME_KEY = b"name"
"""The key under which a replica saves its own name on disk. This key cannot collide with the key of any row in the
store.
"""


async def load_replica(chunks: AsyncIterator[list[tuple[bytes, bytes]]]) -> tuple[str, StoreContent]:
    """Return the replica's name, or "" if it has none, and its content. Raises StorageError."""
    name, store, reader = b"", StoreContent(), DiskReader()
    try:
        async for chunk in chunks:
            records = dict(chunk)
            name = records.pop(REPLICA_NAME_KEY, name)
            store.load(reader.rows(records.items()))
    except BadFrame as error:
        raise StorageError(f"the data on disk is not a store that this release can read: {error}") from error
    store.finish_loading()
    return name.decode("ascii", "replace"), store
