"""Two of botocore's defaults are slow for small objects, so s3fs gets a session without them.

botocore parses dates with dateutil, which takes four fifths of a listing's CPU time and a tenth of a download's. It
also sends every upload with `Expect: 100-continue`, and waits a round trip for the answer before it sends the body.
"""

from __future__ import annotations

import io
from contextlib import suppress
from datetime import datetime
from typing import Any

MIN_EXPECT_BYTES = 1 << 20
"""The smallest upload that first asks whether the store will accept it.

The header only avoids sending a body in vain. AWS's SDKs for Go and Kotlin omit it below 2 MB, and version 2 of that
for JavaScript below 1 MB.
"""


def use_fast_session(fs: Any) -> None:
    """Give a filesystem its session, unless it has one. A session from the user stays as it is."""
    if getattr(fs, "session", True) is not None:
        return
    from aiobotocore.session import AioSession

    session = AioSession(**fs.kwargs)
    session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=_parse_timestamp)
    session.register("before-call.s3", _omit_expect_if_small)  # runs after botocore's own handlers, and before signing
    fs.session = session


def _omit_expect_if_small(params: dict[str, Any], **_: object) -> None:
    body = params.get("body")
    if isinstance(body, io.BytesIO) and _size_of(body) < MIN_EXPECT_BYTES:
        params["headers"].pop("Expect", None)


def _size_of(body: io.BytesIO) -> int:
    position = body.tell()
    size_bytes = body.seek(0, io.SEEK_END)  # `getbuffer` would copy the content
    body.seek(position)
    return size_bytes


def _parse_timestamp(value: Any) -> Any:
    if isinstance(value, str) and value.endswith("Z"):  # to botocore, digits alone are a Unix time
        with suppress(ValueError):
            return datetime.fromisoformat(value)
    if isinstance(value, str) and value.endswith(" GMT"):  # the form in HTTP headers
        from email.utils import parsedate_to_datetime  # slow to import

        with suppress(ValueError):
            return parsedate_to_datetime(value)
    from botocore.utils import parse_timestamp

    return parse_timestamp(value)
