"""Loads two versions of a protobuf schema in one process, which the simulator needs for a rolling upgrade.

Generated protobuf code registers its `.proto` file in the default descriptor pool, which rejects a second file with the
same name and different content. This module puts a `.proto` file that conflicts with an already loaded one in a
separate descriptor pool. The conflict does not arise in production, where each version of a schema is loaded in its own
process.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import Any, Iterator

from google.protobuf import descriptor_pool
from google.protobuf.descriptor_pb2 import FileDescriptorProto


class _Pool:
    """A stand-in for protobuf's default descriptor pool that diverts conflicting `.proto` files to a second pool."""

    def __init__(self, whole: Any, own: Any) -> None:
        self._whole = whole
        self._own = own

    def AddSerializedFile(self, serialized: bytes) -> Any:  # the name that generated code calls
        file = FileDescriptorProto.FromString(serialized)
        if not self._depends_on_own(file):
            try:
                return self._whole.AddSerializedFile(serialized)
            except TypeError:
                pass  # the default pool has another version
        for name in file.dependency:
            self._fetch(name)
        return self._own.AddSerializedFile(serialized)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._whole, name)

    def _depends_on_own(self, file: FileDescriptorProto) -> bool:
        return any(_has(self._own, name) for name in file.dependency)

    def _fetch(self, name: str) -> None:
        """Copy a `.proto` file and its imports from the default descriptor pool to the second pool."""
        if _has(self._own, name):
            return
        found = FileDescriptorProto()
        self._whole.FindFileByName(name).CopyToProto(found)
        for needed in found.dependency:
            self._fetch(needed)
        self._own.AddSerializedFile(found.SerializeToString())


def _has(pool: Any, name: str) -> bool:
    try:
        pool.FindFileByName(name)
    except KeyError:
        return False
    return True


@contextmanager
def side_by_side() -> Iterator[None]:
    """Allow code imported inside the block to define a different version of an already loaded schema."""
    before = descriptor_pool.Default
    pool = _Pool(before(), descriptor_pool.DescriptorPool())
    descriptor_pool.Default = lambda: pool  # type: ignore[assignment, return-value]  # duck-typed pool
    try:
        yield
    finally:
        descriptor_pool.Default = before
