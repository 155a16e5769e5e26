"""Encodes a caller's payloads, checks their size, and decodes results.

A payload is encoded according to its own type. A result is decoded as the type given in `returns=`, or left as bytes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

from palm.core.route import Route, branches_after, stage_after
from palm.errors import BadRequest, MessageFailed, PayloadTooLarge
from palm.payloads.codecs import (
    BadPayload,
    CodecName,
    ValueCodec,
    allows_none,
    codec_of,
    describe_hint,
    encode_value,
    form_of,
    form_of_value,
)
from palm.payloads.declared import DeclaredTypes, StringForm, convert
from palm.payloads.marks import tidy
from palm.runtime.registry.directory import Directory
from palm.runtime.user_code.declarations.signatures import Hint


@lru_cache(maxsize=256)
def _decoder_for(returns: Any, way: CodecName | None) -> tuple[ValueCodec | None, StringForm, bool]:
    """Return the decoder for results of the type `returns`. The result is cached, because building a decoder takes
    longer than decoding a value.
    """
    return codec_of(returns, way, "result"), form_of(returns, way), allows_none(returns)


class ResultDecoder:
    """Decodes the results of one job or call into the `returns` type."""

    __slots__ = ("_codec", "_form", "allows_none", "has_marks", "source_form")

    def __init__(self, returns: Any) -> None:
        """Create a decoder. `returns` is a type, or the `Hint` for a method's return type."""
        self.source_form = StringForm.OTHER
        """The encoding that the route's last stage uses for string results. This attribute is set once the stage's
        registry record has been read.
        """
        self.has_marks = False
        hint = returns if type(returns) is Hint else (returns, None)
        try:
            self._codec, self._form, self.allows_none = _decoder_for(*hint)
        except TypeError as error:
            raise BadRequest(
                f"returns is {describe_hint(returns)}: {error}; use bytes or a JSON-compatible type"
            ) from error

    def read_declarations(self, directory: Directory, route: Route) -> None:
        """Learn from the registry how the route encodes its results."""
        self.source_form, self.has_marks = form_of_results(directory, route), results_have_marks(directory, route)

    def read_source_form(self, directory: Directory, route: Route) -> None:
        """Learn how the route encodes strings, which matters only if the `returns` type can be one."""
        if self._form is not StringForm.OTHER:
            self.source_form = form_of_results(directory, route)

    def column_decoder(self, results: Sequence[bytes]) -> Callable[[bytes], Any]:
        """Return a function that decodes each of `results` with the least overhead, but raises any exception."""
        if self._codec is None:
            return tidy if self.has_marks else bytes
        if StringForm.OTHER not in (self.source_form, self._form):
            return lambda result: self.decode(0, result, "")
        if self._codec.decoder_for is not None:
            return self._codec.decoder_for(results)
        return self._codec.decode

    def decode(self, sequence: int | None, result: bytes, stage: object) -> Any:
        """Decode a result. `stage` identifies the stage of the route that produced the result, and `sequence` is None
        if it belongs to no single message. Raises MessageFailed if the result is not of the expected type.
        """
        if self._codec is None:
            return tidy(result) if self.has_marks else result
        try:
            return self._codec.decode(convert(result, self.source_form, self._form))
        except BadPayload as error:
            subject = "a result" if sequence is None else f"the result of message {sequence}"
            failure = MessageFailed(
                f"{subject} from {stage} is not the {self._codec.kind} that `returns` asks for: {error}"
            )
            failure.sequence, failure.definite = sequence, False
            try:
                raise failure from error
            finally:
                del failure  # its traceback has this frame, and the cycle would keep the result

    def try_decode(self, sequence: int, result: bytes, stage: object, is_reduced: bool) -> tuple[Any, bool]:
        """Return `(value, True)`, or `(error, False)` if the result cannot be decoded. If `is_reduced`, `sequence`
        numbers the results of a reduction instead of the job's messages.
        """
        try:
            return self.decode(None if is_reduced else sequence, result, stage), True
        except MessageFailed as error:
            return error, False


def encoded_payload(value: object, limit_bytes: int, description: str, form: StringForm = StringForm.OTHER) -> bytes:
    """Encode a payload for a function. `form` says how that function expects strings to be encoded.

    Raises TypeError or PayloadTooLarge if the payload cannot be sent. `description` names the payload in the error
    message.
    """
    try:
        payload = encode_value(value)
    except (TypeError, ValueError) as error:
        raise TypeError(f"{description} cannot be sent: {error}") from error
    if form is not StringForm.OTHER:
        payload = convert(payload, form_of_value(value, payload), form)
    if len(payload) > limit_bytes:
        raise PayloadTooLarge(
            f"{description} cannot be sent: payload of {len(payload)} bytes exceeds {limit_bytes} "
            "(raise max_payload_bytes, or split it)"
        )
    return payload


def form_of_results(directory: Directory, route: Route) -> StringForm:
    """Return how the route encodes string results, or `OTHER` if its branches encode them differently."""
    forms = {declared.result for declared in _declared_by_last_stages(directory, route)}
    return forms.pop() if len(forms) == 1 else StringForm.OTHER


def results_have_marks(directory: Directory, route: Route) -> bool:
    """Whether all results of the route are JSON that may have marks, which only a decoder needs."""
    return all(declared.has_marks for declared in _declared_by_last_stages(directory, route))


def _declared_by_last_stages(directory: Directory, route: Route) -> list[DeclaredTypes]:
    return [
        directory.declared(stage)
        for index, stage in enumerate(route)
        if stage_after(route, index) == len(route) and not branches_after(route, index)
    ]
