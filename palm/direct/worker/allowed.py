"""Checks paths and URLs against those that `palm run --allow-files` has allowed."""

from __future__ import annotations

import os
from typing import Hashable, Sequence
from urllib.parse import unquote

from palm.connectors.files.storage.block_cache import BlockCache
from palm.connectors.files.storage.locations import Location, is_chained, without_secrets
from palm.direct.worker.storage import InputLocation
from palm.errors import Forbidden

_ARCHIVES = ("zip://", "tar://")
"""The protocols that read only the next URL of a chain, so that their own path names nothing outside it."""


class AllowedFiles:
    """The directories, files and URLs that a worker may read and write. Implements `FileAccess`."""

    option = "direct=True"
    scope: Hashable = None

    def __init__(self, prefixes: Sequence[str]) -> None:
        self._prefixes = prefixes

    def locate_source(self, url: str, cache: BlockCache, known_directories: dict[str, bool]) -> InputLocation:
        self.check_url(url)
        return InputLocation(url, cache, known_directories)

    def locate_sink(self, index: int, url: str) -> Location:
        return self.locate(url, is_output=True)

    def locate(self, url: str, *, is_output: bool = False) -> Location:
        """Check a path or glob, and open it with the worker's own credentials."""
        self.check_url(url, is_output=is_output)
        return Location(url, {}, is_output=is_output)

    def check_url(self, url: str, *, is_output: bool = False) -> None:
        *outer, last = url.split("::") if is_chained(url) else [url]
        for part in outer:
            if is_output or not part.startswith(_ARCHIVES):
                self._check(part)
        self._check(last)

    def check_name(self, url: str, location: Location, name: str) -> None:
        """Check a file in the result of `locate`. It may be a link, or have a name that leads elsewhere."""
        if location.is_local:
            self._check(location.root + name)
            return
        first = url.partition("::")[0] if is_chained(url) else url
        if first.startswith(_ARCHIVES):
            return
        if location.is_http:
            first = first.partition("?")[0]
        if first.endswith(location.pattern):
            self._check(first.removesuffix(location.pattern) + name)
        else:  # the URL names a directory
            self._check(f"{first.rstrip('/')}/{name}")

    def _check(self, url: str) -> None:
        parts = _components(url)
        has_parent = ".." in unquote("/".join(parts)).replace("\\", "/").split("/")  # a web server would resolve it
        if has_parent or not any(parts[: len(allowed)] == allowed for allowed in map(_components, self._prefixes)):
            raise Forbidden(
                f"{without_secrets(url)} is outside the files that the worker may use: add it to `palm run "
                '--allow-files`, use direct="shipped" (or --shipped), or omit direct=True'
            )


def _components(url: str) -> list[str]:
    """Split a URL at its slashes. A local path begins with "", and has no links or `..`."""
    path = url.removeprefix("file://").removeprefix("local://")
    is_local = path != url or "://" not in path
    return (os.path.realpath(os.path.expanduser(path)) if is_local else url).rstrip("/").split("/")
