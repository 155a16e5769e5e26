"""Reads a file as a single record."""

from __future__ import annotations

from typing import Any

from palm.connectors.files.formats.block import Block
from palm.connectors.files.formats.interfaces import OpenRequest
from palm.core.limits import PAYLOAD_CEILING_BYTES
from palm.named_jobs.unreadable import Unreadable


class WholeFile:
    """A `Reader`. The file is decompressed, unless the user has asked for this format by its name."""

    def __init__(self, request: OpenRequest) -> None:
        opened = request.location.open_for_reading(request.name, decompress=request.options.format is None)
        self._name = request.name
        self._file = request.stack.enter_context(opened)
        self._is_read = False

    def read(self, count: int, size_bytes: int) -> Block:
        was_read, self._is_read = self._is_read, True
        return Block.of({} if was_read else {None: self._content()})

    def _content(self) -> bytes | Unreadable:
        content = bytearray()
        while len(content) <= PAYLOAD_CEILING_BYTES and (block := self._file.read(1 << 20)):
            content += block
        if len(content) <= PAYLOAD_CEILING_BYTES:
            return bytes(content)
        return Unreadable(
            f"{self._name} is too large for one message (over {PAYLOAD_CEILING_BYTES} bytes): "
            "read it in parts, for example with format='lines' and chunk=10000"
        )

    def tell(self) -> Any:
        return None

    def seek(self, offset: Any) -> None:
        raise AssertionError("cannot seek in a file that is read as a single message")
