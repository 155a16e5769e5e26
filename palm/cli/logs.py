"""Sets up the log of a verb that has `add_log_options`."""

from __future__ import annotations

import argparse
import logging

from palm.core.text.printable import several_lines


def set_up_logging(args: argparse.Namespace) -> None:
    level = logging.DEBUG if args.debug else logging.INFO if args.info else logging.WARNING
    handler = logging.StreamHandler()
    handler.setFormatter(_Printable("%(asctime)s %(levelname)-7s %(name)s %(message)s"))
    logging.basicConfig(level=level, handlers=[handler])
    logging.getLogger("grpc").setLevel(max(level, logging.INFO))  # it names its event loop at every call


class _Printable(logging.Formatter):
    """Escapes control characters, so that users' text cannot control the terminal."""

    def format(self, record: logging.LogRecord) -> str:
        return several_lines(super().format(record))
