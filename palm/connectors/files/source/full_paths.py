"""Finds the root of a source as text, so that a root and a file's name give the same full path in any job."""

from __future__ import annotations

import glob
from typing import Sequence

from palm.connectors.files.storage.locations import Location, absolute_url, is_chained, matcher_for
from palm.named_jobs.azure_containers import without_container


def root_of(location: Location) -> str:
    """Return the text that precedes the names of a location's files in their full paths."""
    filesystem, path = _split(location.url)
    if f"/{path}".endswith(f"/{location.pattern}"):
        return filesystem + path.removesuffix(location.pattern)
    return filesystem + _as_directory(path)


def full_path_of(url: str) -> str:
    return "".join(_split(url))


def infer_root(url: str, names: Sequence[str]) -> str:
    """Return the root that a source had when it listed these names.

    The URL alone does not say whether `in` is a file, or whether `reports [old]` is a pattern. The filesystem cannot be
    asked, because the files may have been archived, so the root is the shortest one that explains the names.
    """
    filesystem, path = _split(url)
    parts = path.split("/")
    for index, part in enumerate(parts):
        pattern = "/".join(parts[index:])
        is_file = list(names) == [pattern] and pattern == part
        is_glob = glob.has_magic(part) and all(map(matcher_for(pattern), names))
        if is_file or is_glob:
            return filesystem + path.removesuffix(pattern)
    return filesystem + _as_directory(path)


def _split(url: str) -> tuple[str, str]:
    """Return text that identifies a URL's filesystem, and the path in it."""
    url = without_container(url)
    archives: list[str] = []
    if is_chained(url):
        links = url.split("::")
        while "://" not in links[0]:  # a cache, which has the files of the next link
            del links[0]
        url, *archives = links
    protocol, _, path = url.partition("://") if "://" in url else ("file", "", url)
    if protocol in ("file", "local"):
        return "", absolute_url(path)
    if protocol in ("http", "https"):
        path = path.partition("?")[0]
    return "::".join([*archives, f"{protocol}://"]), path.strip("/")


def _as_directory(path: str) -> str:
    return path and f"{path.rstrip('/')}/"
