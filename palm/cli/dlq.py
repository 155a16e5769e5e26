"""`palm dlq`: list, show, replay or purge the dead letters that clients have saved on this machine or in a journal."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from typing import Any, NamedTuple

from palm.cli.cluster import add_client_options, add_header_option, add_wait_option, as_json, open_client
from palm.cli.options import add_journal_option, add_json_option, name, seconds
from palm.cli.output import (
    escape_payload,
    format_time,
    print_notice,
    print_outcome,
    print_text,
    write_payload,
)
from palm.cli.parser import CommandParser
from palm.cli.ps import format_age
from palm.client.client import Client
from palm.client.connection import dead_letters_in
from palm.client.dead_letter_replay import Replay, plan_replays
from palm.core.route import parse_route
from palm.errors import BadRequest, DeadLettered, MessageFailed, PalmError
from palm.messaging.dead_letters.file_store import DeadLetterStore, StoredDeadLetter, route_as_json


def add_arguments(parser: CommandParser) -> None:
    subcommands = parser.add_subparsers(dest="action", metavar="ls|show|replay|purge", required=True)
    ls = subcommands.add_parser("ls", help="list dead letters, one per line")
    _add_store_options(ls)

    show = subcommands.add_parser("show", help="show a dead letter's route, cause, headers and payload")
    show.add_argument("id", type=int, help="ID from `palm dlq ls`")
    show.add_argument("--payload", action="store_true", help="print only the raw payload")
    _add_store_options(show)

    replay = subcommands.add_parser(
        "replay", help="resume dead letters at their failed stage, print the results and remove those that succeed"
    )
    _add_selection_arguments(replay)
    replay.add_argument(
        "--resume",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="resume at the failed stage; --no-resume starts from the first stage",
    )
    replay.add_argument("--timeout", type=seconds, default=60.0, metavar="S", help="seconds to wait for each result")
    add_header_option(replay)
    add_wait_option(replay)
    add_client_options(replay)
    _add_location_options(replay)

    purge = subcommands.add_parser("purge", help="delete dead letters")
    _add_selection_arguments(purge)
    _add_store_options(purge)


def _add_store_options(parser: argparse.ArgumentParser) -> None:
    add_json_option(parser)
    parser.add_argument("--namespace", type=name, default="palm", help="cluster name (default: %(default)s)")
    _add_location_options(parser)


def _add_location_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--dlq", default="", metavar="DIR", help="dead-letter directory (default: $PALM_DLQ, then ~/.local/state/palm)"
    )
    add_journal_option(parser, "journal to read in addition to the default directory")


def _add_selection_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("ids", type=int, nargs="*", metavar="ID", help="IDs from `palm dlq ls`")
    parser.add_argument("--all", action="store_true", help="select all dead letters in the namespace")


def run(args: argparse.Namespace) -> int:
    actions = {"ls": _ls, "show": _show, "replay": _replay, "purge": _purge}
    return actions[args.action](args)


def _store(args: argparse.Namespace) -> DeadLetterStore:
    if os.path.isfile(args.dlq):
        raise BadRequest(f"{args.dlq} is a file: --dlq expects the dead-letter directory")
    store = dead_letters_in(args.dlq or None, args.namespace, args.journal)
    assert store is not None, "only an empty directory name turns the store off"
    return store


def _check_selection(args: argparse.Namespace) -> None:
    if bool(args.ids) == args.all:
        raise BadRequest("give either dead-letter IDs or --all (`palm dlq ls` lists them)")


def _selected_letters(args: argparse.Namespace) -> list[StoredDeadLetter]:
    _check_selection(args)
    return _store(args).all() if args.all else _store(args).get(args.ids)


def _ls(args: argparse.Namespace) -> int:
    letters = _store(args).all_without_payloads()
    if args.json:
        print(json.dumps([_entry(stored) for stored in letters]))
        return 0
    for stored in letters:
        age_text = format_age(time.time() - stored.at_s)
        print_text(
            f"{stored.id:>6}  {age_text:>7}  {stored.payload_bytes:>9} B  {_route(stored)}  {stored.letter.evidence}"
        )
    if not letters:
        print_notice("dlq", f"no dead letters for namespace {args.namespace!r} in {_store(args).location}")
    return 0


def _show(args: argparse.Namespace) -> int:
    [stored] = _store(args).get([args.id])
    entry = _entry(stored) | {"headers": stored.headers}
    if args.payload:
        write_payload(stored.letter.payload)
    elif args.json:
        print(json.dumps(entry | {"payload": as_json(stored.letter.payload)}))
    else:
        for key, value in entry.items():
            print_text(f"{key:>10}  {value if isinstance(value, str) else json.dumps(value)}")
        print(f"{'payload':>10}  {stored.letter.payload[:200]!r}{' ...' if len(stored.letter.payload) > 200 else ''}")
        print(f"{'reproduce':>10}  palm reproduce --letter {stored.id} SERVER")
    return 0


def _purge(args: argparse.Namespace) -> int:
    _check_selection(args)
    store = _store(args)
    removed = store.remove(
        [stored.id for stored in (store.all_without_payloads() if args.all else store.get(args.ids))]
    )
    print_outcome("dlq", {"removed": removed}, f"{removed} removed", as_json=args.json)
    return 0


class _ReplayTotals(NamedTuple):
    delivered: list[int]
    dead_again: list[int]
    """The ids of the dead letters that were replayed and became dead letters again. Each of these dead letters is
    replaced by a new one that records the latest failure.
    """
    failed: dict[int, str]
    results: list[dict[str, str]]


def _replay(args: argparse.Namespace) -> int:
    """Replay the selected dead letters. Returns exit code 0 if all were delivered, and 1 otherwise."""
    registry = {name: value for name in ("etcd", "user", "ca", "cert", "key") if (value := getattr(args, name))}
    letters, store = _selected_letters(args), _store(args)
    replays, refusals = plan_replays(store, letters, resume=args.resume, **registry)
    routes: dict[str, list[Replay]] = {}
    for replay in replays:
        routes.setdefault(json.dumps([route_as_json(replay.route), replay.stored.headers]), []).append(replay)
    hint = ", with your --header options" if args.headers else ""  # they are not repeated, because they may be tokens
    total = _ReplayTotals([], [], {id: f"{refusal}{hint}" for id, refusal in refusals.items()}, [])
    with open_client(args, wait=args.wait) as client:
        try:
            for group in routes.values():
                _replay_route(client, group, args, total)
                store.delete([stored.id for stored, _, _ in group if stored.id not in total.failed])
        finally:
            store.clean_up()
    if args.json:
        print(json.dumps(total._asdict()))
    else:
        for number, text in total.failed.items():
            print_notice("dlq", f"{number}: {text}")
        delivered, dead, failed, _ = map(len, total)
        print_notice("dlq", f"{delivered} delivered, {dead} dead-lettered again, {failed} failed and kept")
    return 0 if not (total.dead_again or total.failed) else 1


def _replay_route(client: Client, replays: list[Replay], args: argparse.Namespace, total: _ReplayTotals) -> None:
    """Replay dead letters that have the same route and headers as one job.

    If the whole job fails, all of the dead letters are kept, because it is unknown which of them were delivered.
    """
    headers = {**replays[0].stored.headers, **dict(args.headers)}
    job = client.job([replay.payload for replay in replays], replays[0].route, errors="yield", headers=headers)
    errors: dict[int, PalmError] = {}
    for result in client.submit(job, timeout=args.timeout):
        if isinstance(result, MessageFailed) and result.sequence is not None:
            errors[result.sequence] = result
        elif isinstance(result, PalmError):
            raise result
        elif args.json:
            total.results.append(as_json(result))
        else:
            sys.stdout.buffer.write((escape_payload(result) if sys.stdout.isatty() else result) + b"\n")
    sys.stdout.buffer.flush()
    for sequence, (stored, _, _) in enumerate(replays):
        error = errors.get(sequence)
        if error is None:
            total.delivered.append(stored.id)
        elif isinstance(error, DeadLettered):
            total.dead_again.append(stored.id)
        else:
            total.failed[stored.id] = str(error)


def _route(stored: StoredDeadLetter) -> str:
    return " -> ".join(map(str, parse_route(stored.letter.route)))


def _entry(stored: StoredDeadLetter) -> dict[str, Any]:
    return {
        "id": stored.id,
        "at": format_time(stored.at_s),
        "namespace": stored.namespace,
        "client": stored.client,
        "job": stored.job,
        "sequence": stored.letter.sequence,
        "route": route_as_json(stored.letter.route),
        "bytes": stored.payload_bytes,
        "evidence": stored.letter.evidence,
    }
