"""Parses untrusted protobuf messages, and translates protobuf's exception into PALM's."""

from __future__ import annotations

from typing import TypeVar

from google.protobuf.message import DecodeError, Message

from palm.errors import BadFrame

Parsed = TypeVar("Parsed", bound=Message)


def parse(kind: type[Parsed], raw: bytes, problem: str) -> Parsed:
    """Return the message in `raw`, or raise `BadFrame` with the text `problem` if it is not valid protobuf."""
    try:
        return kind.FromString(raw)
    except DecodeError as error:
        raise BadFrame(problem) from error
