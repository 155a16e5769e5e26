"""Encodes a caller's payloads, checks their size, and decodes results.

A payload is encoded according to its own type. A result is decoded as the type given in `returns=`, or left as bytes.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from palm.errors import BadRequest, MessageFailed, PayloadTooLarge
from palm.wire.payloads import BadPayload, codec_of, encode_value, in_words

_codec = lru_cache(maxsize=256)(codec_of)
"""Cached, because building a decoder takes longer than decoding a value."""


class Values:
    """Decodes the results of one job or call into the `returns` type."""

    __slots__ = ("_codec",)

    def __init__(self, returns: Any) -> None:
        try:
            self._codec = _codec(returns)
        except TypeError as error:
            raise BadRequest(f"returns is {in_words(returns)}: {error}; use bytes or a JSON-compatible type") from error

    def result(self, sequence: int, result: bytes, where: object) -> Any:
        """Decode a result from stage `where`. Raises MessageFailed if it is not of the expected type."""
        if self._codec is None:
            return result
        try:
            return self._codec.decode(result)
        except BadPayload as error:
            failed = MessageFailed(
                f"the result of message {sequence} from {where} is not the {self._codec.kind} that `returns` asks for: "
                f"{error} (it is {result!r:.80})"
            )
            failed.sequence = sequence
            raise failed from error

    def outcome(self, sequence: int, result: bytes, where: object) -> tuple[Any, bool]:
        """Return `(value, True)`, or `(error, False)` if the result cannot be decoded."""
        try:
            return self.result(sequence, result, where), True
        except MessageFailed as error:
            return error, False


def encoded_payload(value: object, limit_bytes: int, what: str) -> bytes:
    """Encode a payload. Raises TypeError or PayloadTooLarge, with `what` as the subject, if it cannot be sent."""
    try:
        payload = encode_value(value)
    except (TypeError, ValueError) as error:
        raise TypeError(f"{what} cannot be sent: {error}") from error
    if len(payload) > limit_bytes:
        raise PayloadTooLarge(
            f"{what} cannot be sent: payload of {len(payload)} bytes exceeds {limit_bytes} "
            "(raise max_payload_bytes, or split it)"
        )
    return payload
