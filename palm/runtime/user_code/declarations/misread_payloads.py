"""Warns when a function receives JSON that its author probably expected to be decoded.

A program may rely on getting the JSON itself, so the payload is passed on unchanged. Each check looks only at the first
bytes of a payload until it has found a candidate, and examines only that one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import msgspec

from palm.payloads.codecs import TEXT, BadPayload, ValueCodec
from palm.runtime.user_code.error_log import LOG


def text_that_warns_of_arguments(name: str, parameters: Sequence[str]) -> ValueCodec:
    """Return the codec for a `str` parameter. It warns if the text is a call to an `rpc` method of this signature."""
    prefix = f'{{"{parameters[0]}"'.encode()
    was_examined = False

    def decode(payload: bytes) -> Any:
        nonlocal was_examined
        if payload.startswith(prefix) and not was_examined:
            was_examined = True
            _warn_of_arguments(payload, name, parameters)
        try:
            return payload.decode()  # the usual case makes no further call
        except UnicodeDecodeError:
            return TEXT.decode(payload)

    return replace(TEXT, decode=decode)


def _warn_of_arguments(payload: bytes, name: str, parameters: Sequence[str]) -> None:
    with suppress(ValueError, RecursionError):  # it is not JSON
        if msgspec.json.decode(payload).keys() <= set(parameters):
            LOG.warning(
                "function %r was sent a JSON object with the key %r, and receives all of it as text: "
                "to pass arguments by name, add @palm.rpc to the method",
                name,
                parameters[0],
            )


def bytes_that_warn_of_tuples(name: str, codec: ValueCodec) -> Callable[[bytes], bytes]:
    """Return the decoder for a hint such as `tuple[bytes, int]`, which leaves a payload as it is. It warns if the
    payload is such a tuple in the JSON of `codec`.
    """
    was_examined = False

    def decode(payload: bytes) -> bytes:
        nonlocal was_examined
        if payload.startswith(b"[") and not was_examined:
            was_examined = True
            with suppress(BadPayload):
                codec.decode(payload)
                LOG.warning(
                    "function %r was sent a %s, but receives its JSON as bytes, because the hint names bytes: "
                    "use a dataclass or a NamedTuple instead",
                    name,
                    codec.kind,
                )
        return payload

    return decode
