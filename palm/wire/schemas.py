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


class _FallbackPool:
    """A replacement for protobuf's default descriptor pool. If a `.proto` file conflicts with a definition that is
    already in the default pool, this class adds the file to a second pool instead.
    """

    def __init__(self, default_pool: Any, second_pool: Any) -> None:
        self._default_pool = default_pool
        self._second_pool = second_pool

    def AddSerializedFile(self, serialized: bytes) -> Any:  # the name that generated code calls
        file = FileDescriptorProto.FromString(serialized)
        if not self._depends_on_second_pool(file):
            try:
                return self._default_pool.AddSerializedFile(serialized)
            except TypeError:
                pass  # the default pool has another version
        for name in file.dependency:
            self._copy_from_default_pool(name)
        return self._second_pool.AddSerializedFile(serialized)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._default_pool, name)

    def _depends_on_second_pool(self, file: FileDescriptorProto) -> bool:
        return any(_has_file(self._second_pool, name) for name in file.dependency)

    def _copy_from_default_pool(self, name: str) -> None:
        """Copy a `.proto` file and its imports from the default descriptor pool to the fallback pool, which holds the
        files that conflict with the default pool.
        """
        if _has_file(self._second_pool, name):
            return
        file = FileDescriptorProto()
        self._default_pool.FindFileByName(name).CopyToProto(file)
        for dependency in file.dependency:
            self._copy_from_default_pool(dependency)
        self._second_pool.AddSerializedFile(file.SerializeToString())


def _has_file(pool: Any, name: str) -> bool:
    try:
        pool.FindFileByName(name)
    except KeyError:
        return False
    return True


@contextmanager
def allow_schema_conflicts() -> Iterator[None]:
    """Allow code imported inside the block to define a different version of an already loaded schema."""
    get_default_pool = descriptor_pool.Default
    pool = _FallbackPool(get_default_pool(), descriptor_pool.DescriptorPool())
    descriptor_pool.Default = lambda: pool  # type: ignore[assignment, return-value]  # duck-typed pool
    try:
        yield
    finally:
        descriptor_pool.Default = get_default_pool
