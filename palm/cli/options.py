"""Options that several verbs share."""

from __future__ import annotations

import argparse
import os

from palm.core.text.names import is_name


def add_registry_options(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("registry")
    group.add_argument(
        "-e",
        "--etcd",
        default="",
        metavar="HOST:PORT[,...]",
        help="etcd endpoints (default: $PALM_ETCD, then 127.0.0.1:2379)",
    )
    group.add_argument("--namespace", type=name, default="palm", help="the cluster's name (default: %(default)s)")
    group.add_argument("--user", default="", help="etcd user; its password is read from $PALM_ETCD_PASSWORD")
    group.add_argument("--ca", default="", metavar="FILE", help="CA certificate of etcd (PEM)")
    group.add_argument("--cert", default="", metavar="FILE", help="our certificate for etcd (PEM)")
    group.add_argument("--key", default="", metavar="FILE", help="its key (PEM)")


def add_log_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("-d", "--debug", action="store_true", help="log everything")
    parser.add_argument("-i", "--info", action="store_true", help="log what happens to links and leases")


def add_json_logs_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--json-logs", action="store_true", help="say and log all as JSON, an event a line")


def endpoints(args: argparse.Namespace) -> tuple[str, ...]:
    """The endpoints from the option or the environment. Empty if there are none."""
    named = args.etcd or os.environ.get("PALM_ETCD", "")
    return tuple(part.strip() for part in named.split(",") if part.strip())


def password() -> str:
    """The password, from the environment only, as everybody on the machine can see arguments."""
    return os.environ.get("PALM_ETCD_PASSWORD", "")


def name(text: str) -> str:
    if not is_name(text):
        raise argparse.ArgumentTypeError(
            f"{text!r:.200} is not a name (1 to 128 of ASCII letters, digits, '_' and '-')"
        )
    return text


def seconds(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = -1.0
    if not 0 < value < 1e9:
        raise argparse.ArgumentTypeError(f"{text!r:.200} is not a number of seconds above 0")
    return value


def workers(text: str) -> int:
    if not text.isascii() or not text.isdecimal() or not 1 <= int(text[:6]) <= 1024:
        raise argparse.ArgumentTypeError(f"{text!r:.200} is not a number from 1 to 1024")
    return int(text)


def port(text: str) -> int:
    if not text.isascii() or not text.isdecimal() or int(text[:6]) > 65535:
        raise argparse.ArgumentTypeError(f"{text!r:.200} is not a port (0 to 65535)")
    return int(text)
