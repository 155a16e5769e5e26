"""Sets up logging according to a subcommand's `--debug` and `--info` options."""

from __future__ import annotations

import argparse
import logging

from palm.core.text.printable import log_text


def set_up_logging(args: argparse.Namespace) -> None:
    level = logging.DEBUG if args.debug else logging.INFO if args.info else logging.WARNING
    handler = logging.StreamHandler()
    handler.setFormatter(SafeFormatter("%(asctime)s %(levelname)-7s %(name)s %(message)s"))
    logging.basicConfig(level=level, handlers=[handler])
    logging.getLogger("grpc").setLevel(max(level, logging.INFO))  # at DEBUG, gRPC logs its event loop on every call


class SafeFormatter(logging.Formatter):
    """Keeps logged text from sending escape sequences to the terminal, and from imitating a log record."""

    def format(self, record: logging.LogRecord) -> str:
        return log_text(super().format(record))
