"""Sets up logging according to a subcommand's `--debug` and `--info` options."""

from __future__ import annotations

import argparse
import logging

from palm.core.text.printable import printable_lines


def set_up_logging(args: argparse.Namespace) -> None:
    level = logging.DEBUG if args.debug else logging.INFO if args.info else logging.WARNING
    handler = logging.StreamHandler()
    handler.setFormatter(_Printable("%(asctime)s %(levelname)-7s %(name)s %(message)s"))
    logging.basicConfig(level=level, handlers=[handler])
    logging.getLogger("grpc").setLevel(max(level, logging.INFO))  # at DEBUG, gRPC logs its event loop on every call


class _Printable(logging.Formatter):
    """Escapes control characters, so that logged text cannot send escape sequences to the terminal."""

    def format(self, record: logging.LogRecord) -> str:
        return printable_lines(super().format(record))
