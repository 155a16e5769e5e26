"""`palm secure`: makes a cluster secure or open, and shows who may do what."""

from __future__ import annotations

import argparse
import json
import os
import shlex
import subprocess
from collections import Counter
from functools import partial
from typing import Any

from palm.cli.cluster import add_client_options, open_client, say, say_error
from palm.cli.options import endpoints, name, password, seconds
from palm.cli.subcommands import SUBCOMMANDS
from palm.errors import PalmError
from palm.runtime.security.roles import commands, roles
from palm.runtime.security.secure_mode import Security, open_again, secure, security

ABOUT = SUBCOMMANDS["secure"]


def add_parser(subparsers: argparse._SubParsersAction[Any]) -> None:
    parser = subparsers.add_parser("secure", help=ABOUT, description=ABOUT)
    verbs = parser.add_subparsers(dest="verb", metavar="OPERATION", required=True)
    for verb, about in (
        ("on", "change over to encrypted links between members, while the cluster works"),
        ("off", "let in anybody who reaches a port, as before `on`"),
        ("status", "say whether the cluster is secure, and which instances are not; exit code 1 where one is not"),
        ("roles", "print the etcdctl commands that make roles of users who may call, serve one server, or operate"),
    ):
        one = verbs.add_parser(verb, help=about, description=about)
        if verb in ("on", "off"):
            one.add_argument(
                "--wait",
                type=seconds,
                default=30.0,
                metavar="S",
                help="for all instances (default: %(default)g s)",
            )
        if verb == "roles":
            one.add_argument("--server", type=name, default="SERVER", help="the server of who may serve one")
            one.add_argument("--apply", action="store_true", help="run the commands")
        add_client_options(one)
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """0: done; 1: it failed, or `status` found an instance that lets in anybody."""
    if args.verb == "roles":
        return _roles(args)
    try:
        with open_client(args) as client:
            if args.verb == "status":
                now = client.operate(security)
            else:
                change = secure if args.verb == "on" else open_again
                now = client.operate(partial(change, patience=round(args.wait * 1e9)))
    except PalmError as error:
        say_error("secure", error, debug=args.debug)
        return 1
    _show(now, args)
    return 1 if args.verb == "status" and (now.state != "on" or now.open) else 0


def _show(now: Security, args: argparse.Namespace) -> None:
    if args.json:
        open_ones = [{"server": one.server, "instance": one.peer, "host": one.host} for one in now.open]
        members = [{**one._asdict(), "count": count} for one, count in sorted(now.members.items())]
        print(json.dumps({"state": now.state, "guarded": len(now.guarded), "open": open_ones, "members": members}))
        return
    states = {
        "on": "is secure: only members get in, and what they say is encrypted",
        "open": "is open: whoever reaches a port of it may call, read stores and drain",
        "securing": "changes over to encrypted links (`palm secure on` ends that)",
        "opening": "changes over to open links (`palm secure off` ends that)",
    }
    say("secure", f"the cluster {args.namespace} {states[now.state]}")
    for one in now.guarded if now.state == "open" else ():
        say("secure", f"{one.server} {one.peer} on {one.host} still lets in members only (`palm secure off` opens it)")
    for one in now.open if now.state != "open" else ():
        say("secure", f"{one.server} {one.peer} on {one.host} knows no encryption, and no member talks to it")
    if now.state == "on":
        say("secure", f"members: {_members(now)}")
        if not (args.user or args.cert):
            say("secure", "etcd has no users here, so whoever reaches it can become a member: see `palm secure roles`")


def _members(now: Security) -> str:
    counts = [(f"instances of {name}", count) for name, count in Counter(one.server for one in now.guarded).items()]
    counts += [(f"{one.place} {one.name}".strip(), count) for one, count in sorted(now.members.items())]
    return ", ".join(f"{what}: {count}" for what, count in counts) or "none"


def _roles(args: argparse.Namespace) -> int:
    surroundings = {**os.environ, "ETCDCTL_API": "3"}
    for option, value in (("CACERT", args.ca), ("CERT", args.cert), ("KEY", args.key), ("USER", args.user)):
        if value:
            surroundings[f"ETCDCTL_{option}"] = value
    if args.user:
        surroundings["ETCDCTL_PASSWORD"] = password()
    if endpoints(args):
        surroundings["ETCDCTL_ENDPOINTS"] = ",".join(endpoints(args))
    for role in roles(args.namespace, args.server):
        for command in commands(args.namespace, role):
            print(shlex.join(["etcdctl", *command]), flush=True)
            if args.apply:
                try:
                    done = subprocess.run(["etcdctl", *command], env=surroundings, stdout=subprocess.DEVNULL)
                except OSError as error:
                    say_error("secure", error, debug=args.debug)
                    return 1
                if done.returncode and command[1] != "add":  # a role may be there already
                    return 1
    return 0
