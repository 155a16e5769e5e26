"""An object store in memory, which records its requests, and can be slow, throttle and fail.

It works in the simulator, where its delays take simulated time, and outside it.
"""

from __future__ import annotations

import errno
import time
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from random import Random

import fsspec
from fsspec.registry import _registry
from fsspec.spec import AbstractBufferedFile, AbstractFileSystem

from palm.sim.user_code.effects import current_process

ROOT = "abfs://shop"
"""PALM treats this protocol as an object store, and its library is not installed."""


class ConnectionLost(Exception):
    """Not an OSError, like those of botocore and aiohttp."""


class Archived(Exception):
    """Like botocore's ClientError."""

    response = {"Error": {"Code": "InvalidObjectState"}}


@dataclass(eq=False)
class Request:
    """`operation` is list, head, read, write, copy or delete. `process` is empty outside the simulator."""

    process: str
    operation: str
    name: str
    began: float
    ended: float = float("inf")


def in_turn(requests: list[Request]) -> int:
    """Return the round trips: the most requests of which no two overlap. The store must have a delay."""
    trips, last_end = 0, float("-inf")
    for ended, began in sorted((request.ended, request.began) for request in requests):
        if began >= last_end:
            trips += 1
            last_end = ended
    return trips


@dataclass
class Store:
    objects: dict[str, bytes] = field(default_factory=dict)
    times: dict[str, float] = field(default_factory=dict)
    served_bytes: int = 0
    key: str = "first"
    """The valid credentials. A connection keeps those that were valid when it was made."""
    fails: Callable[[str, str], bool] = lambda process, operation: False
    """Whether a request is lost. A HEAD counts as "list" here."""
    delay_s: Callable[[], float] = lambda: 0
    """The time that a request takes to arrive, and again that its answer takes."""
    on_request: Callable[[Request], object] = lambda request: None
    """Called when a request arrives. It may change `objects`, or raise."""
    max_at_once: float = float("inf")
    """Further requests of a process are throttled. They are retried with a backoff, as in s3fs, and then fail."""
    retries: int = 25
    is_s3: bool = True
    """Whether the filesystem also takes S3's own requests, as s3fs does."""
    has_bulk_delete: bool = True
    max_copy_bytes: float = float("inf")
    """The largest object that one `copy_object` request takes."""
    page_keys: int = 1000
    missing_error: type[OSError] = FileNotFoundError
    """S3 answers with PermissionError unless the credentials may list the whole bucket."""
    archived: dict[str, str] = field(default_factory=dict)
    """The storage class of each path that cannot be read."""
    undeletable: set[str] = field(default_factory=set)
    requests: list[Request] = field(default_factory=list)
    in_flight: list[Request] = field(default_factory=list)
    most_at_once: int = 0

    def make_distant(self, rng: Random) -> None:
        """Choose delays with which answers overtake each other, and perhaps throttling."""
        delays, mean_s = Random(rng.random()), rng.choice([0.001, 0.015, 0.05])
        self.delay_s = lambda: delays.expovariate(1 / mean_s)
        self.max_at_once = rng.choice([3, 8, float("inf")])

    def vary_server(self, rng: Random) -> None:
        """Choose among the ways in which servers and credentials differ."""
        self.is_s3 = rng.random() < 0.8
        self.has_bulk_delete = rng.random() < 0.7
        self.max_copy_bytes = rng.choice([10, float("inf"), float("inf")])
        self.page_keys = rng.choice([2, 1000])
        self.missing_error = rng.choice([FileNotFoundError, PermissionError])

    def select(self, operation: str = "", prefix: str = "") -> list[Request]:
        """Return the requests of one kind, or of all, for the names that begin with `prefix`."""
        return [each for each in self.requests if operation in ("", each.operation) and each.name.startswith(prefix)]

    @contextmanager
    def serve(self, operation: str, path: str) -> Iterator[None]:
        """Run the block as one request."""
        process = getattr(current_process(), "name", "")
        self._throttle(process)
        request = Request(process, operation, path.removeprefix("shop/"), time.time())
        self.requests.append(request)
        self.in_flight.append(request)
        self.most_at_once = max(self.most_at_once, len(self.in_flight))
        try:
            self._travel()
            if self.fails(process, "list" if operation == "head" else operation):
                raise ConnectionLost(f"no connection to {operation}")
            self.on_request(request)
            yield
            self._travel()
        finally:
            self.in_flight.remove(request)
            request.ended = time.time()

    def _throttle(self, process: str) -> None:
        for attempt in range(self.retries + 1):
            # The requests of a process that was killed never end.
            recent = [each for each in list(self.in_flight) if each.process == process and each.began > time.time() - 5]
            if len(recent) < self.max_at_once:
                return
            time.sleep(self.delay_s() * 1.5**attempt)
        raise OSError(errno.EBUSY, "SlowDown")

    def _travel(self) -> None:
        if delay_s := self.delay_s():
            time.sleep(delay_s)

    def put(self, name: str, content: bytes) -> None:
        self.objects[f"shop/{name}"] = content

    def mirror(self, folder: Path) -> str:
        """Replace all objects with the files of a local folder, and return its URL."""
        files = {f"shop/in/{path.relative_to(folder)}": path for path in folder.rglob("*") if path.is_file()}
        self.objects = {key: path.read_bytes() for key, path in files.items()}
        self.times = {key: path.stat().st_mtime for key, path in files.items()}
        return f"{ROOT}/in"

    def lines_in(self, folder: str) -> list[bytes]:
        contents = [content for path, content in self.objects.items() if path.startswith(f"shop/{folder}/")]
        return b"".join(contents).splitlines()


@contextmanager
def object_store() -> Iterator[Store]:
    store = Store()

    class Upload(AbstractBufferedFile):
        def _upload_chunk(self, final=False):
            if final:
                with self.fs.request("write", self.path):
                    store.objects[self.path] = self.buffer.getvalue()
            return final

    class Download(AbstractBufferedFile):
        def _fetch_range(self, start, end):
            if self.version is not None:
                return self.version[start:end]
            return self.fs.cat_file(self.path, start, end, if_match=self.details["ETag"])  # as s3fs does

    class Filesystem(AbstractFileSystem):
        protocol = "abfs"
        config_kwargs = {}
        req_kw = {}

        def __init__(self, **options):
            super().__init__(**options)
            self.key = options.get("key", store.key)
            self.version_aware = options.get("version_aware", False)

        def request(self, operation, path):
            if self.key not in (store.key, "client"):
                raise ConnectionLost("the key has expired")
            return store.serve(operation, path)

        def ls(self, path, detail=True, **options):
            prefix, entries = f"{self._strip_protocol(path)}/", {}
            with self.request("list", prefix):
                for name in [name for name in list(store.objects) if name.startswith(prefix)]:
                    child, is_folder, _ = name.removeprefix(prefix).partition("/")
                    entries[child] = self._describe(prefix + child, is_folder=bool(is_folder))
            return list(entries.values())

        def find(self, path, detail=False, prefix="", **options):
            prefix = f"{self._strip_protocol(path)}/{prefix}"
            with self.request("list", prefix):
                names = [name for name in sorted(store.objects) if name.startswith(prefix)]
                return {name: self._describe(name, is_folder=False) for name in names} if detail else names

        def info(self, path, **options):
            path = self._strip_protocol(path)
            with self.request("head", path):
                if path in store.objects:  # without the listing's quote marks, as some stores answer
                    return (info := self._describe(path, is_folder=False)) | {"ETag": info["ETag"].strip('"')}
                if path == "shop" or any(name.startswith(f"{path}/") for name in list(store.objects)):
                    return self._describe(path, is_folder=True)
            raise store.missing_error(path)

        def _content(self, path):
            if path not in store.objects:
                raise store.missing_error(path)
            if path in store.archived:
                raise PermissionError("not valid for the object's storage class") from Archived()
            return store.objects[path]

        def _describe(self, path, *, is_folder):
            if is_folder:
                return {"name": path, "type": "directory", "size": 0}
            content = store.objects[path]
            etag = f'"{zlib.crc32(content):x}"'
            return {"name": path, "type": "file", "size": len(content), "ETag": etag, "mtime": store.times.get(path)}

        def cat_file(self, path, start=None, end=None, if_match=None, **options):
            path = self._strip_protocol(path)
            with self.request("read", path):
                content = self._content(path)[start:end]
                if if_match and if_match != self._describe(path, is_folder=False)["ETag"].strip('"'):
                    raise OSError("the object has been replaced")
                store.served_bytes += len(content)
            return content

        def _open(self, path, mode="rb", cache_type="readahead", **options):
            file_class = Download if mode == "rb" else Upload
            file = file_class(self, path, mode, block_size=50 << 20, cache_type=cache_type)  # as in s3fs
            file.version = store.objects.get(path) if self.version_aware else None
            return file

        def cp_file(self, old, new, **options):
            self.info(old)
            with self.request("copy", new):
                store.objects[new] = self._content(old)

        def rm_file(self, path):
            with self.request("delete", path):
                if not self._delete(path):
                    raise PermissionError(f"{path} may not be deleted")

        def _delete(self, path):
            if path in store.undeletable:
                return False
            return store.objects.pop(path, None) is not None or store.missing_error is FileNotFoundError

        def split_path(self, path):
            return "shop", path.removeprefix("shop/"), None

        @property
        def call_s3(self):
            if not store.is_s3:
                raise AttributeError("call_s3")
            return lambda method, **request: getattr(self, f"_s3_{method}")(request)

        def _s3_copy_object(self, request):
            with self.request("copy", request["Key"]):
                content = self._content(f"shop/{request['CopySource']['Key']}")
                if len(content) > store.max_copy_bytes:
                    raise OSError(errno.EINVAL, "the source is too large")
                store.objects[f"shop/{request['Key']}"] = content

        def _s3_delete_objects(self, request):
            objects = request["Delete"]["Objects"]
            with self.request("delete", objects[0]["Key"]):
                if not store.has_bulk_delete or len(objects) > 1000:
                    raise OSError(errno.ENOSYS, "NotImplemented")
                return {"Deleted": [each for each in objects if self._delete(f"shop/{each['Key']}")]}

        def _s3_list_objects_v2(self, request):
            prefix = request["Prefix"]
            with self.request("list", prefix):
                keys = {path.removeprefix("shop/") for path in list(store.objects) if path.startswith(f"shop/{prefix}")}
            folders = set()
            if "Delimiter" in request:
                folders = {key[: key.index("/", len(prefix)) + 1] for key in keys if "/" in key[len(prefix) :]}
                keys = {key for key in keys if "/" not in key[len(prefix) :]}
            after = request.get("ContinuationToken") or request.get("StartAfter", "")
            names = sorted(name for name in keys | folders if name > after)
            page = names[: store.page_keys]
            classes = {key: store.archived.get(f"shop/{key}", "STANDARD") for key in page if key in keys}
            times = {key: datetime.fromtimestamp(store.times.get(f"shop/{key}", 0), UTC) for key in classes}
            return {
                "Contents": [{"Key": key, "StorageClass": classes[key], "LastModified": times[key]} for key in classes],
                "CommonPrefixes": [{"Prefix": name} for name in page if name in folders],
                "IsTruncated": page != names,
                "NextContinuationToken": page and page[-1],
            }

    fsspec.register_implementation("abfs", Filesystem, clobber=True)
    try:
        yield store
    finally:
        del _registry["abfs"]
