"""An object store in memory, which counts the bytes that it serves and can fail, for tests in the simulator."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import fsspec
from fsspec.registry import _registry
from fsspec.spec import AbstractBufferedFile, AbstractFileSystem

from palm.sim.user_code.effects import current_process

ROOT = "abfs://shop"
"""PALM treats this protocol as an object store, and its library is not installed."""


class ConnectionLost(Exception):
    """Not an OSError, like those of botocore and aiohttp."""


@dataclass
class Store:
    objects: dict[str, bytes] = field(default_factory=dict)
    served_bytes: int = 0
    key: str = "first"
    """The valid credentials. A connection keeps those that were valid when it was made."""
    fails: Callable[[str, str], bool] = lambda process, operation: False

    def put(self, name: str, content: bytes) -> None:
        self.objects[f"shop/{name}"] = content

    def lines_in(self, folder: str) -> list[bytes]:
        contents = [content for path, content in self.objects.items() if path.startswith(f"shop/{folder}/")]
        return b"".join(contents).splitlines()


@contextmanager
def object_store() -> Iterator[Store]:
    store = Store()

    class Upload(AbstractBufferedFile):
        def _upload_chunk(self, final=False):
            if final:
                self.fs.check("write")
                store.objects[self.path] = self.buffer.getvalue()
            return final

    class Download(AbstractBufferedFile):
        def _fetch_range(self, start, end):
            if self.details["ETag"] != self.fs.info(self.path)["ETag"]:  # s3fs sends If-Match
                raise OSError("the object has been replaced")
            return self.fs.cat_file(self.path, start, end)

    class Filesystem(AbstractFileSystem):
        protocol = "abfs"

        def __init__(self, **options):
            super().__init__(**options)
            self.key = options.get("key", store.key)

        def check(self, operation):
            process = current_process().name
            if self.key not in (store.key, "client"):
                raise ConnectionLost("the key has expired")
            if store.fails(process, operation):
                raise ConnectionLost(f"no connection to {operation}")

        def ls(self, path, detail=True, **options):
            self.check("list")
            prefix, entries = f"{self._strip_protocol(path)}/", {}
            for name in [name for name in store.objects if name.startswith(prefix)]:
                child, is_folder, _ = name.removeprefix(prefix).partition("/")
                entries[child] = self._describe(prefix + child, is_folder=bool(is_folder))
            return list(entries.values())

        def info(self, path, **options):
            self.check("list")
            path = self._strip_protocol(path)
            if path in store.objects:  # without the listing's quote marks, as some stores answer
                return (info := self._describe(path, is_folder=False)) | {"ETag": info["ETag"].strip('"')}
            if path == "shop" or any(name.startswith(f"{path}/") for name in store.objects):
                return self._describe(path, is_folder=True)
            raise FileNotFoundError(path)

        def _describe(self, path, *, is_folder):
            if is_folder:
                return {"name": path, "type": "directory", "size": 0}
            content = store.objects[path]
            return {"name": path, "type": "file", "size": len(content), "ETag": f'"{zlib.crc32(content):x}"'}

        def cat_file(self, path, start=None, end=None, **options):
            self.check("read")
            content = store.objects[self._strip_protocol(path)][start:end]
            store.served_bytes += len(content)
            return content

        def _open(self, path, mode="rb", cache_type="readahead", **options):
            file_class = Download if mode == "rb" else Upload
            return file_class(self, path, mode, block_size=50 << 20, cache_type=cache_type)  # as in s3fs

        def cp_file(self, old, new, **options):
            self.info(old)
            store.objects[new] = store.objects[old]

        def rm_file(self, path):
            store.objects.pop(path, None)

    fsspec.register_implementation("abfs", Filesystem, clobber=True)
    try:
        yield store
    finally:
        del _registry["abfs"]
