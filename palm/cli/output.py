"""Terminal output. Control characters are escaped, because the text may come from users or other processes."""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Sequence

from palm.cli.passwords import hide_passwords
from palm.core.text.printable import one_line, printable, printable_lines
from palm.errors import ApplicationError, HandlerFailed


def print_notice(subcommand: str, text: object) -> None:
    """Print a line to stderr, without any password that it quotes."""
    print(f"palm {subcommand}: {hide_passwords(one_line(text))}", file=sys.stderr, flush=True)


def print_error(subcommand: str, error: Exception, *, debug: bool) -> None:
    """Print the error on one line, followed by the remote traceback if `debug` is set."""
    print_notice(subcommand, error)
    if debug and isinstance(error, HandlerFailed):
        print(printable_lines(error.remote_traceback), file=sys.stderr)


def error_entry(error: Exception | None) -> dict[str, object]:
    """Describe a message's error for `--json`."""
    entry: dict[str, object] = {"error": type(error).__name__, "text": str(error)}
    if isinstance(error, HandlerFailed) and isinstance(error, ApplicationError):
        entry.update(kind=error.kind, status=error.status, details=error.details, definite=error.definite)
    return entry


def print_outcome(subcommand: str, fields: object, text: str, *, as_json: bool) -> None:
    """Print what an action did: `fields` to stdout with `--json`, and otherwise `text` to stderr."""
    if as_json:
        print(json.dumps(fields))
    else:
        print_notice(subcommand, text)


def print_table(rows: Sequence[Sequence[object]]) -> None:
    widths = [max(len(str(cell)) for cell in column) for column in zip(*rows, strict=True)]
    for row in rows:
        print_text("  ".join(str(cell).ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip())


def format_time(seconds: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(seconds))


def print_text(text: str) -> None:
    """Print human-readable text to stdout. Machine-readable output does not go through this function."""
    print(printable_lines(text), flush=True)


def write_payload(payload: bytes) -> None:
    """Write a payload to stdout as raw bytes. On a terminal, escape control characters and add a final newline."""
    if sys.stdout.isatty():
        payload = escape_payload(payload)
        payload += b"\n" * (not payload.endswith(b"\n"))
    sys.stdout.buffer.write(payload)
    sys.stdout.buffer.flush()


def escape_payload(payload: bytes) -> bytes:
    """Return the payload with control characters and invalid UTF-8 escaped."""
    return printable_lines(payload.decode(errors="backslashreplace")).encode()


def escape_for_terminal(text: object) -> str:
    """Format text for one line of stdout. Control characters are escaped only on a terminal, so that pipes get the
    exact text.
    """
    return printable(text) if sys.stdout.isatty() else str(text)
