"""Splits a JSON array that arrives in chunks, and yields each element as soon as it is complete."""

from __future__ import annotations

import codecs
import re
from typing import Iterable, Iterator

import msgspec

from palm.errors import BadRequest, PayloadTooLarge

MAX_DEPTH = 900
"""The maximum nesting depth of an array element. Python's JSON parsers fail at a slightly greater depth."""

_STRUCTURE = re.compile(rb'["\[\]{},]')
_STRING_END_OR_ESCAPE = re.compile(rb'["\\]')


def elements(chunks: Iterable[bytes], max_bytes: int) -> Iterator[bytes]:
    """Yield each element of a JSON array as a message payload.

    A string element is yielded as its text without quotes, because a function with a `str` parameter expects that. Any
    other element is yielded as its original JSON bytes. An error in the array is raised after the preceding elements
    have been yielded.

    Raises:
        BadRequest: The body is not a JSON array, or an element is nested too deeply.
        PayloadTooLarge: An element is longer than `max_bytes`.
    """
    partial = bytearray()
    depth = index = 0
    in_string = is_escaped = has_ended = False
    for chunk in chunks:
        position = start = 0
        while position < len(chunk) and not has_ended:
            if is_escaped:
                position, is_escaped = position + 1, False
                continue
            match = (_STRING_END_OR_ESCAPE if in_string else _STRUCTURE).search(chunk, position)
            if match is None:
                break
            position, token = match.end(), match[0]
            if in_string:
                is_escaped = token == b"\\"
                in_string = is_escaped
            elif token == b'"':
                in_string = True
            elif token in b"[{":
                depth += 1
                if depth == 1:
                    _check_opening(bytes(partial) + chunk[:position])
                    partial.clear()
                    start = position
                elif depth > MAX_DEPTH + 1:
                    raise BadRequest(f"element {index} of the array is nested more than {MAX_DEPTH} levels deep")
            elif depth == 0:
                raise _not_an_array()
            else:
                depth -= token in b"]}"
                if depth == 0 and token == b"}":
                    raise _not_an_array()
                if depth == 0 or depth == 1 and token == b",":
                    has_ended = depth == 0
                    element = b"".join((partial, chunk[start : match.start()])).strip()
                    partial.clear()
                    start = position
                    if element or index or not has_ended:  # otherwise the array is empty
                        element = _payload(element, index, max_bytes)
                        yield element
                    index += 1
        partial += chunk[start:]
        if has_ended and partial.strip():
            raise BadRequest("the body continues after its JSON array")
        if len(partial) > max_bytes + 2:  # a string's quotes do not count
            raise _too_long(index, max_bytes)
    if not has_ended:
        raise _not_an_array() if depth == 0 else BadRequest(f"the JSON array is truncated in element {index}")


def _check_opening(opening: bytes) -> None:
    if opening.removeprefix(codecs.BOM_UTF8).strip() != b"[":
        raise _not_an_array()


def _payload(element: bytes, index: int, max_bytes: int) -> bytes:
    try:
        if element.startswith(b'"'):
            element = msgspec.json.decode(element, type=str).encode(errors="surrogatepass")
        else:
            # Validate without building Python objects, which would take twenty times the element's size in memory.
            msgspec.json.decode(element, type=msgspec.Raw)
            if not element.isascii():
                element.decode()
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise BadRequest(f"element {index} of the array is not valid JSON: {error}") from error
    if len(element) > max_bytes:
        raise _too_long(index, max_bytes)
    return element


def _too_long(index: int, max_bytes: int) -> PayloadTooLarge:
    return PayloadTooLarge(f"element {index} of the array is longer than {max_bytes} bytes and was not sent: split it")


def _not_an_array() -> BadRequest:
    return BadRequest("the body is not a JSON array: send [...], or send lines with Content-Type: text/plain")
