"""`FileAccess`, the only way in which an attempt reaches a file."""

from __future__ import annotations

from typing import Hashable, Protocol

from palm.connectors.files.storage.block_cache import BlockCache
from palm.connectors.files.storage.locations import Location
from palm.direct.worker.storage import InputLocation


class FileAccess(Protocol):
    """The worker's own files (`AllowedFiles`), or the client's (`ShippedFiles`). The methods may raise Forbidden.

    Attributes:
        option: The argument of `run` that has chosen it, for error messages.
        scope: A part of each key in the worker's caches, so that a shipped job cannot read or replace another's files.
    """

    option: str
    scope: Hashable

    def locate_source(self, url: str, cache: BlockCache, known_directories: dict[str, bool]) -> InputLocation: ...

    def locate_sink(self, index: int, url: str) -> Location: ...

    def check_name(self, url: str, location: Location, name: str) -> None: ...
