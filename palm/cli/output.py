"""Prints text for people. Text that others have written may be in it, so control characters are escaped."""

from __future__ import annotations

import sys

from palm.core.text.printable import one_line, printable, several_lines


def say(verb: str, text: object) -> None:
    """Print a line to stderr."""
    print(f"palm {verb}: {one_line(text)}", file=sys.stderr, flush=True)


def tell(text: str) -> None:
    """Print lines to stdout for people. Output for programs is printed without this."""
    print(several_lines(text), flush=True)


def put(payload: bytes) -> None:
    """Print a payload to stdout: its bytes, or on a terminal what can be shown of them, with a newline."""
    if sys.stdout.isatty():
        payload = displayed(payload)
        payload += b"\n" * (not payload.endswith(b"\n"))
    sys.stdout.buffer.write(payload)
    sys.stdout.buffer.flush()


def displayed(payload: bytes) -> bytes:
    """The text as it is shown on a terminal."""
    return several_lines(payload.decode(errors="backslashreplace")).encode()


def shown(text: object) -> str:
    """A text for a line of stdout. Escaped on a terminal only, as else a program may read it."""
    return printable(text) if sys.stdout.isatty() else str(text)
