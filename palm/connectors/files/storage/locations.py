"""Finds, opens and atomically writes files on any filesystem that fsspec supports. It does not parse their contents.

fsspec's `exists`, `isdir`, `isfile` and `glob` take any error for a missing file, and its `mv` takes a path for a
pattern. This module therefore uses `info`, `ls` and `cp_file`, and believes only "not found".
"""

from __future__ import annotations

import glob
import io
import logging
import os
import posixpath
import re
import sys
import uuid
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, BinaryIO, Callable, Hashable, Iterator, Mapping, NamedTuple

from palm.connectors.files.storage.block_cache import BlockCache
from palm.connectors.files.storage.concurrency import MAX_REQUESTS, for_each
from palm.connectors.files.storage.member_reader import MemberReader
from palm.connectors.files.storage.s3_requests import may_have_objects
from palm.connectors.files.storage.s3_session import use_fast_session
from palm.connectors.files.storage.table_folders import Snapshot, find_tables
from palm.connectors.files.storage.upload_buffer import UploadBuffer
from palm.errors import BadRequest
from palm.named_jobs.azure_containers import CONTAINER_PATTERN, without_container

_COMPRESSIONS = {".gz": "gzip", ".bz2": "bz2", ".xz": "xz", ".zip": "zip", ".zst": "zstd", ".lz4": "lz4"}
_PACKAGES = {"zstd": "backports.zstd", "lz4": "lz4"}
_ZIP_SIGNATURE = b"PK\x03\x04"
_SECRETS = re.compile(rf"(?P<kept>{CONTAINER_PATTERN})|(?<=://)[^/]*@|(?<=[?&])[^=&/]+=[^&]*")
_BOOKKEEPING = re.compile(
    r"(^|/)_(SUCCESS|temporary|metadata|common_metadata|delta_log|spark_metadata|(started|committed)_\w+)(/|$)"
    r"|_\$folder\$$|(^|/)$"
)
"""Matches the files that Spark, Hadoop and pyarrow write beside their data, and the objects that mark folders in S3."""
_OBJECT_STORES = {"s3", "gs", "gcs", "abfs"}
_UNCHAINED = {"", "file", "memory", "http", "https", *_OBJECT_STORES}
"""The protocols that wrap no other filesystem, so that `::` is part of the path and not fsspec's chain of URLs."""
_LITERAL_START = re.compile(r"[^*?[]*")
_UP_TO_FIRST_GLOB = re.compile(r"[^*?[]*/[^/]*[*?[][^/]*")
"""Matches a path up to the end of its first segment with a wildcard."""
_EXTRA_SLASHES = re.compile(r"(?<=/)/*$|$")
_TIME_FIELDS = ("mtime", "LastModified", "updated", "last_modified", "created")
_OTHER_ASYNC_REQUESTS = 10
"""The writes that overlap on an asynchronous filesystem that is not a known object store."""


Info = Mapping[str, Any]


class FileInfo(NamedTuple):
    """A file that a path or glob matched.

    Attributes:
        name: The file's path, relative to the deepest directory of the glob that precedes any wildcard.
        changed_at: When the file was last written or moved, in seconds since 1970, or 0 if that is unknown.
        etag: An object store's name for the content. Its times are in whole seconds, and can miss a change.
        written_at: Like `changed_at`, but it stays the same if the file is only moved, linked or given other rights.
    """

    name: str
    size: int | None
    changed_at: float
    etag: str = ""
    written_at: float = 0


class _Folder(NamedTuple):
    """A directory to list, which is empty or ends with a slash, and the segments of a pattern that are left for it."""

    directory: str
    segments: list[str]


class CachedFile(NamedTuple):
    """One version of a remote file, and the cache for its blocks, in which `key` identifies that version."""

    info: FileInfo
    cache: BlockCache
    key: Hashable


def absolute_url(path: str) -> str:
    return path if "://" in path else os.path.abspath(os.path.expanduser(path))


def is_bucket_url(url: str) -> bool:
    """Whether the URL has the usual scheme of an object store. Unlike `Location.has_buckets`, this opens nothing."""
    return url.partition("://")[0] in _OBJECT_STORES


def is_chained(url: str) -> bool:
    """Whether the URL is a chain of several, such as `zip://*.csv::archive.zip`."""
    return "::" in url and (url.partition("://")[0] if "://" in url else "") not in _UNCHAINED


def without_secrets(url: str) -> str:
    """Remove the user, password and query parameters from a URL. An Azure container only looks like a user."""
    return _SECRETS.sub(r"\g<kept>", url) if "://" in url else url


def error_text(error: BaseException) -> str:
    """Describe an error of a filesystem or a decompressor, without the secrets of its URL."""
    if isinstance(error, FileNotFoundError) and hasattr(error.__cause__, "status"):
        error = error.__cause__ or error  # fsspec reports every failed HTTP request as a missing file
    return without_secrets(
        str(error) if isinstance(error, BadRequest | OSError) else f"{type(error).__name__}: {error}"
    )


def split_compression(name: str) -> tuple[str, str | None]:
    """Return a file's name without its compression suffix, and fsspec's name for that compression."""
    stem, suffix = posixpath.splitext(name)
    compression = _COMPRESSIONS.get(suffix.lower())
    return (stem if compression else name), compression


def matcher_for(pattern: str) -> Callable[[str], object]:
    """Return a function that says whether a name matches a glob."""
    from fsspec.utils import glob_translate

    # A key such as "in//a.csv" has a folder with an empty name, which fsspec's expression for `**/` leaves out.
    return re.compile(glob_translate(pattern).replace("(?:.+/)?", "(?:.*/)?")).match


class Location:
    """A path or glob, split into a directory (`root`) and a `pattern` in it. Methods take names relative to `root`.

    In a bucket, it takes requests to learn which parts of the path are directories. `known_directories` spares them: it
    is the attribute of another location for the same URL, and gets any answers that it lacks.
    """

    def __init__(
        self,
        url: str,
        storage_options: Mapping[str, Any],
        *,
        is_output: bool = False,
        known_directories: dict[str, bool] | None = None,
    ) -> None:
        self.url = without_secrets(url)
        self.key = without_container(self.url)
        """The URL under which a job stores the records of a sink."""
        self.is_http = url.startswith(("http://", "https://"))
        url, mark, query = url.partition("?") if self.is_http else (url, "", "")
        self._query = mark + query
        """The query string of a URL. It is not part of the file's name, and may hold a signature that changes."""
        self.downloaded: dict[str, bytes] = {}
        """The content of the file that is being read, by its name, if it was read ahead."""
        self.tables: set[tuple[str, str]] = set()
        """The result of `find_tables` for the listings so far."""
        self.partly_listed: set[str] = set()
        """The paths of the directories in which those listings have asked only for names with some prefix."""
        self.snapshots: list[Snapshot] = []
        """The versions of the Delta tables that a source reads."""
        self.filter_input: Callable[[list[FileInfo]], list[FileInfo]] = list
        """Returns those of the `matches` that a source reads. `CurrentFiles` sets this and `snapshots`."""
        self.known_directories = {} if known_directories is None else known_directories
        self.serves_listed_versions = False
        """Whether `fs.cat_file` itself fails for a file that has changed, and repeats a request that breaks off."""
        self._connect(url, storage_options, is_output)

    def _connect(self, url: str, storage_options: Mapping[str, Any], is_output: bool) -> None:
        """Set `fs` and the attributes that describe it, `root` and `pattern`."""
        from fsspec.implementations.local import LocalFileSystem  # imported late, because most programs use no files

        try:
            self.fs, path = _filesystem(url, storage_options)
        except (ImportError, ValueError) as error:
            raise BadRequest(f"{self.url} cannot be opened: {error}") from error
        protocols = [self.fs.protocol] if isinstance(self.fs.protocol, str) else self.fs.protocol
        self.has_buckets = not _OBJECT_STORES.isdisjoint(protocols)
        self.is_s3 = self.has_buckets and hasattr(self.fs, "call_s3")
        self.max_requests = MAX_REQUESTS if self.has_buckets else _OTHER_ASYNC_REQUESTS if self.fs.async_impl else 1
        if self.is_s3:  # botocore's default is 10 connections
            config = {"max_pool_connections": MAX_REQUESTS, **self.fs.config_kwargs}
            storage_options = {**storage_options, "config_kwargs": config}
            self.max_requests = min(MAX_REQUESTS, config["max_pool_connections"] or MAX_REQUESTS)
        if self.has_buckets:  # fsspec shares its instances, and with them listings that never expire
            self.fs, path = _filesystem(url, {**storage_options, "use_listings_cache": False})
        if self.is_s3:
            use_fast_session(self.fs)
        self._used_prefixes: dict[str, bool] = {}
        self._globs: set[str] = set()
        """The paths with wildcards that are known not to be the name of a file or directory."""
        self.is_local = type(self.fs) is LocalFileSystem
        if is_output and self.is_local:
            path = os.path.realpath(path)  # replace a link's target, and not the link
        if not is_output and not self.is_http and self._is_input_directory(path):
            path = f"{path.rstrip('/')}/**"
            self._globs.add(path)
        parts = path.split("/")
        root_length = 0
        while root_length < len(parts) - 1 and self._is_literal(parts[: root_length + 1], is_output):
            root_length += 1
        self.root, self.pattern = "".join(f"{part}/" for part in parts[:root_length]), "/".join(parts[root_length:])

    def _is_literal(self, parts: list[str], is_output: bool) -> bool:
        if is_output:
            return "{id}" not in parts[-1]
        # A directory may have a name such as "reports [old]".
        return not glob.has_magic(parts[-1]) or not self.is_http and self._is_input_directory("/".join(parts))

    def _is_input_directory(self, path: str) -> bool:
        if not self.has_buckets:
            return self._is_directory(path)
        if path not in self.known_directories:
            self.known_directories[path] = self._is_directory(path)
        return self.known_directories[path]

    def _may_exist(self, path: str) -> bool:
        """Return False if a path is certainly a glob, and not a name such as "a[1].csv".

        s3fs's `info` takes two requests for each level of a glob, so one listing answers for all levels instead.
        """
        if path in self._globs:
            return False
        match = _UP_TO_FIRST_GLOB.match(path)
        if not (self.is_s3 and self.fs.async_impl) or match is None or "?versionId=" in path:
            return True
        prefix = match[0]
        if prefix not in self._used_prefixes:
            self._used_prefixes[prefix] = may_have_objects(self.fs, prefix)
        return self._used_prefixes[prefix]

    def matches(self, pattern: str = "") -> list[FileInfo]:
        """Return the files that match `self.pattern` or another, by name. Wildcards do not match hidden files."""
        may_be_literal = not pattern and not self.is_http and self._may_exist(self.root + self.pattern)
        pattern = pattern or self.pattern
        is_glob, wants_hidden = glob.has_magic(pattern), "/." in f"/{pattern}"
        info = None if is_glob and not may_be_literal else self._info(self.root + pattern + self._query)
        if info and info["type"] == "file":
            return [_file_info(pattern, info)]
        search = partial(self._search, is_match=matcher_for(pattern), wants_hidden=wants_hidden)
        files: dict[str, FileInfo] = {}
        level = [_Folder("", pattern.split("/"))] if is_glob else []
        while level:
            results = for_each(self, search, level) if self.has_buckets else list(map(search, level))
            level = []
            for found, subfolders in results:
                files.update(found)
                level += subfolders
        return sorted(files.values())

    def list_input(self) -> list[FileInfo]:
        return self.filter_input(self.matches())

    def _search(
        self, folder: _Folder, is_match: Callable[[str], object], wants_hidden: bool
    ) -> tuple[dict[str, FileInfo], list[_Folder]]:
        """Return the matching files of one listing, and the folders to search next."""
        entries, subfolders = self._list_folder(*folder, wants_hidden)
        files = {}
        for name, info in entries:
            if is_match(name) and not _is_skipped(name, wants_hidden):
                if info.get("islink"):
                    info = self._link_target(name)
                if info["type"] == "file":
                    files[name] = _file_info(name, info)
        return files, subfolders

    def _list_folder(
        self, directory: str, segments: list[str], wants_hidden: bool
    ) -> tuple[list[tuple[str, Info]], list[_Folder]]:
        """Return the entries that may match the rest of a pattern, and the subfolders that may have more."""
        # fsspec strips all final slashes from a path, so any after the first must be part of the prefix.
        prefix = _EXTRA_SLASHES.findall(self.root + directory)[0] + _LITERAL_START.findall(segments[0])[0]
        if is_flat := self.has_buckets and bool(prefix or segments[0] == "**"):
            # One listing covers all levels, and asks only for the keys that can match.
            infos = self.fs.find(self.root + directory, detail=True, **({"prefix": prefix} if prefix else {})).values()
            self.partly_listed.update([self.root + directory] if prefix else [])
        else:
            infos = self._list(self.root + directory)
        entries = [(info["name"].removeprefix(self.root), info) for info in infos]
        self.tables.update(find_tables(self.root, (name for name, _ in entries)))
        folders = {name.rstrip("/") for name, info in entries if info["type"] == "directory"}
        parents = {name[: slash.start()] for name, _ in entries for slash in re.finditer("/", name)}
        markers = folders | parents  # an empty object may mark a folder
        unmarked = [(name, info) for name, info in entries if info.get("size") or name not in markers]
        subfolders = []
        links = {name for name, info in entries if info.get("islink")}
        for folder in () if is_flat else sorted(folders | links):
            parent, _, child = folder.rpartition("/")
            rest = segments if segments[0] == "**" else segments[1:]
            is_child = child and parent == directory.rstrip("/")
            if not (rest and is_child and fnmatchcase(child, segments[0])) or _is_skipped(folder, wants_hidden):
                continue
            if folder in links and segments[0] == "**":  # a link such as "latest" would repeat files, or form a cycle
                if not os.path.isfile(self.root + folder):
                    logging.getLogger("palm.client").warning(
                        "%s skips the symbolic link %s: to follow it, use `*` for its level",
                        self.url,
                        self.root + folder,
                    )
            elif folder not in links or self._link_target(folder)["type"] == "directory":
                subfolders.append(_Folder(f"{folder}/", rest))
        return unmarked, subfolders

    def _link_target(self, name: str) -> Info:
        target = os.path.realpath(self.root + name)
        if (info := self._info(target)) is None:
            raise FileNotFoundError(f"{name} is a symbolic link to {target}, which does not exist")
        return info

    def _list(self, path: str) -> list[Info]:
        """Return the entries of a directory. A missing directory has none."""
        self.fs.invalidate_cache()
        try:
            return [info for info in self.fs.ls(path, detail=True) if info["name"].rstrip("/") != path.rstrip("/")]
        except (FileNotFoundError, NotADirectoryError):
            return []

    def _info(self, path: str) -> Info | None:
        """Return the details of a file or directory, or None if it does not exist."""
        self.fs.invalidate_cache()
        try:
            return dict(self.fs.info(path))
        except (FileNotFoundError, NotADirectoryError) as error:
            cause = error.__cause__
            if self.is_http and cause and getattr(cause, "status", None) not in (404, 410):
                raise cause from None
            return None
        except OSError:
            if not self.has_buckets:
                raise
        # S3 denies access to a missing key unless the credentials may list the whole bucket, and never says why a HEAD
        # request has failed. A listing has the answer or the cause.
        if self._list(path):
            return {"type": "directory"}
        return next((info for info in self._list(posixpath.dirname(path)) if info["name"] == path), None)

    def _is_directory(self, path: str) -> bool:
        info = self._info(path) if self._may_exist(path) else None
        if info is None and self.has_buckets and glob.has_magic(path):
            self._globs.add(path)
        is_marker = self.has_buckets and info is not None and not info.get("size")
        return info is not None and (info["type"] == "directory" or is_marker and bool(self._list(path)))

    def file_info(self, name: str) -> FileInfo | None:
        """Return what `matches` would say about a file now, or None if it does not exist."""
        info = self._info(self.root + name + self._query)
        if info and info.get("islink") and self.is_local:  # resolving every path would cost more than reading it
            info = self._info(os.path.realpath(self.root + name))
        return info and _file_info(name, info) or None

    def exists(self, name: str) -> bool:
        return self._info(self.root + name) is not None

    def check_bucket(self) -> None:
        """Raise BadRequest if the path is in a bucket that does not exist."""
        if self.has_buckets and (missing := self.missing_parent()):
            raise BadRequest(f"{self.url} cannot be written, because {missing} does not exist")

    def missing_parent(self, name: str = "") -> str | None:
        """Describe the bucket or the local directory that holds the matching files, if it does not exist.

        `name` is a file that has matched before. It shows whether a path without wildcards was a directory.
        """
        if self.is_local:
            was_directory = name not in ("", self.pattern) and not glob.has_magic(self.pattern)
            directory = self.root + self.pattern if was_directory else self.root
            return None if self._info(directory) else f"the directory {directory}"
        if self.has_buckets:
            bucket = self.root.partition("/")[0]
            try:
                # Credentials for one prefix may not ask about the bucket.
                with suppress(PermissionError), self._naming_cause(""):
                    self.fs.info(bucket)
            except FileNotFoundError:
                return f"the bucket {bucket!r}"
        return None

    def is_in_empty_directory(self) -> bool:
        """Whether the path is local, and its directory has no visible file at any depth, like an unused mount point."""
        if not self.is_local:
            return False
        folders = [_Folder("", ["**"])]
        while folders:
            entries, subfolders = self._list_folder(*folders.pop(), wants_hidden=False)
            if not all(info["type"] == "directory" or "/." in f"/{name}" for name, info in entries):
                return False
            folders += subfolders
        return True

    def is_special(self) -> bool:
        """Whether the path is a directory, device or pipe. Such a path must not be replaced with an output file."""
        path = self.root + self.pattern
        return os.path.exists(path) and not os.path.isfile(path) if self.is_local else self._is_directory(path)

    def shared_file(self) -> CachedFile | None:
        """Return the file that is about to be opened, if several readers share it, as the turns of a split do."""
        return None

    def inner_name(self, name: str) -> str:
        """Return the name that a file has once it is decompressed, so that its suffix can select the format."""
        stem, compression = split_compression(name)
        if compression != "zip":
            return stem
        with self._open_input(name) as file:
            return _single_file_archive(file, name)[1]

    @contextmanager
    def open_for_reading(self, name: str, *, decompress: bool = True, compress_as: str = "") -> Iterator[BinaryIO]:
        compression = split_compression(compress_as or name)[1] if decompress else None
        with ExitStack() as stack:
            file = stack.enter_context(self._open_input(name))
            if compression == "zip":
                archive, member = _single_file_archive(file, name)
                file = stack.enter_context(archive.open(member))
            elif compression and _overlooks_damage(compression):
                file = stack.enter_context(io.BufferedReader(MemberReader(file, compression)))
            elif compression:
                file = stack.enter_context(compression_codec(compression)(file, mode="rb"))
            yield file

    @contextmanager
    def open_for_writing(self, name: str, scratch: str, *, compress_as: str = "") -> Iterator[BinaryIO]:
        """Write a file that appears under `name` only once it is complete and on disk.

        `scratch` is a directory for temporary files. `compress_as` is a file name whose suffix, such as `.gz`, selects
        the compression format.
        """
        open_file = self._open_upload if self.has_buckets else self._open_temporary
        with open_file(name, scratch) as file, _compressing(file, compress_as) as output:
            yield output

    @contextmanager
    def _open_upload(self, name: str, scratch: str) -> Iterator[Any]:
        with ExitStack() as stack:
            buffer = UploadBuffer(lambda: stack.enter_context(self._open_temporary(name, scratch)))
            yield buffer
        content = buffer.content()
        if content is not None:
            self.fs.pipe_file(self.root + name, content)

    @contextmanager
    def _open_temporary(self, name: str, scratch: str) -> Iterator[BinaryIO]:
        temporary = f"{scratch}/{uuid.uuid4().hex}.tmp"
        with self.create(temporary) as file:
            yield file
        with self._removing_on_error(temporary):
            self.sync(temporary)
            self.rename(temporary, name)

    @contextmanager
    def create(self, name: str, *, compress_as: str = "") -> Iterator[BinaryIO]:
        """Like `open_for_writing`, for a name that nobody knows yet. The file is on disk only after `sync`."""
        self._make_parent(name)
        with self._removing_on_error(name), self._open(name, "wb") as file, _compressing(file, compress_as) as output:
            yield output

    @contextmanager
    def _removing_on_error(self, name: str) -> Iterator[None]:
        try:
            yield
        except BaseException:  # re-raised
            with suppress(OSError):
                self.fs.rm_file(self.root + name)
            raise

    def rename(self, old: str, new: str) -> None:
        self.rename_without_sync(old, new)
        self.sync(posixpath.dirname(new))

    def rename_without_sync(self, old: str, new: str) -> None:
        """Like `rename`, but the new name is on disk only after a `sync` of its directory."""
        from fsspec import AbstractFileSystem

        self._make_parent(new)
        if self.is_local:
            # Keep the permissions of a file that is replaced, unless a worker with another user owns the new one.
            with suppress(FileNotFoundError, PermissionError):
                os.chmod(self.root + old, os.stat(self.root + new).st_mode & 0o777)
            os.replace(self.root + old, self.root + new)
        elif self.has_buckets or type(self.fs).mv is AbstractFileSystem.mv:
            with self._naming_cause(old):
                self.fs.cp_file(self.root + old, self.root + new)
            self.fs.rm_file(self.root + old)
        else:
            self.fs.mv(self.root + old, self.root + new)

    def names_in(self, directory: str) -> list[str]:
        return self.names_at(self.root + directory)

    def names_at(self, path: str) -> list[str]:
        """Like `names_in`, for a full path, which may be above `root`."""
        return sorted(posixpath.basename(info["name"]) for info in self._list(path))

    def _open_input(self, name: str) -> Any:
        return io.BytesIO(self.downloaded[name]) if name in self.downloaded else self._open(name, "rb")

    def _open(self, name: str, mode: str) -> Any:
        """Open a file without decompressing it."""
        # fsspec's in-memory files share one position among all readers, so return a copy.
        if self.fs.protocol == "memory" and mode == "rb":
            return io.BytesIO(self.fs.cat_file(self.root + name))
        if self.is_local:  # Python's own file objects are much faster than fsspec's wrapper around them
            return open(self.root + name, mode)
        with self._naming_cause(name):
            return self.fs.open(self.root + name + self._query, mode)

    @contextmanager
    def _naming_cause(self, name: str) -> Iterator[None]:
        """Replace an object store's error with that of a listing, if it fails too. A HEAD response names no cause."""
        try:
            yield
        except OSError as error:
            if self.has_buckets and not isinstance(error, FileNotFoundError | PermissionError):
                self._list(self.root + name)
            raise

    def _make_parent(self, name: str) -> None:
        if not self.has_buckets and not self._is_directory(parent := posixpath.dirname(self.root + name)):
            self.fs.makedirs(parent, exist_ok=True)

    def start_sync(self, name: str) -> None:
        """Ask the system to begin writing a file to the disk, so that `sync` has less to wait for."""
        if self.is_local and sys.platform == "linux":
            with suppress(OSError), open(self.root + name, "rb") as file:
                # The pages that are being written stay cached.
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)

    def sync(self, name: str) -> None:
        """Wait until a file or directory is on disk."""
        if self.is_local:
            descriptor = os.open(self.root + name, os.O_RDONLY)
            try:
                os.fsync(descriptor)
            finally:
                os.close(descriptor)


def _filesystem(url: str, storage_options: Mapping[str, Any]) -> tuple[Any, str]:
    """Return the filesystem of a URL, and the path in it."""
    from fsspec.core import url_to_fs

    is_literal = "::" in url and not is_chained(url)
    fs, path = url_to_fs(url.partition("::")[0] if is_literal else url, **storage_options)
    return fs, fs._strip_protocol(url) if is_literal else path


def _is_skipped(name: str, wants_hidden: bool) -> bool:
    return not wants_hidden and "/." in f"/{name}" or _BOOKKEEPING.search(name) is not None


def _file_info(name: str, info: Info) -> FileInfo:
    times = [info.get(field) for field in _TIME_FIELDS]
    seconds = [value.timestamp() if value and hasattr(value, "timestamp") else value for value in times]
    known = [value for value in seconds if isinstance(value, int | float)] or [0]
    return FileInfo(name, info.get("size"), max(known), info.get("ETag") or info.get("etag") or "", known[0])


def _compressing(file: BinaryIO, compress_as: str) -> Any:
    stem, compression = split_compression(posixpath.basename(compress_as))
    if compression is None:
        return nullcontext(file)
    options = {"filename": stem} if compression == "zip" else {}
    return compression_codec(compression)(file, mode="wb", **options)


def compression_codec(compression: str) -> Any:
    """Return fsspec's function that wraps a file. For gzip, it uses the faster `isal` if that is installed."""
    from fsspec.compression import compr

    if compression not in compr:
        raise BadRequest(f"{compression} files need another package: pip install {_PACKAGES.get(compression)}")
    return compr[compression]


def _overlooks_damage(compression: str) -> bool:
    """Whether the library that fsspec has chosen for a compression may silently drop the rest of a damaged file."""
    if compression == "zstd":
        return bool(compression_codec(compression).__name__ == "zstandard_file")
    return compression in ("bz2", "xz")


def _single_file_archive(file: BinaryIO, name: str) -> tuple[Any, str]:
    """Return a ZIP archive and the name of its only file."""
    from zipfile import BadZipFile, ZipFile  # slow to import

    try:
        archive = ZipFile(file)
    except BadZipFile as error:
        if isinstance(error.__context__, OSError):  # zipfile takes a failed read for a damaged archive
            raise error.__context__ from None
        raise
    members = [
        member for member in archive.namelist() if not member.endswith("/") and not member.startswith("__MACOSX/")
    ]
    if len(members) != 1:
        raise BadRequest(
            f"the archive contains {len(members)} files: select them with a path such as 'zip://*.csv::{name}', "
            "or send the archive itself with format='whole'"
        )
    # An archive is read from its end. It may follow a program that extracts it, but another archive would be lost.
    if min(info.header_offset for info in archive.infolist()) > 0:
        file.seek(0)
        if file.read(len(_ZIP_SIGNATURE)) == _ZIP_SIGNATURE:
            raise BadRequest("it is cut off, or consists of several ZIP archives: keep each archive in its own file")
    return archive, members[0]
