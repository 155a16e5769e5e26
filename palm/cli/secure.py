"""`palm secure`: switches a cluster's security on and off, and manages who has access."""

from __future__ import annotations

import argparse
import json
import os
import shlex
import subprocess
from collections import Counter
from functools import partial

from palm.cli.cluster import add_client_options, open_client
from palm.cli.options import endpoints, name, password, seconds
from palm.cli.output import print_error, print_notice
from palm.cli.parser import CommandParser
from palm.core.instance import Instance
from palm.runtime.security.revocation import ADMIN, Revocation, revoke
from palm.runtime.security.roles import commands, roles
from palm.runtime.security.secure_mode import Security, disable_security, secure, security
from palm.runtime.security.start_check import ANYBODY_CAN_JOIN

_OPERATIONS = {
    "on": "turn roles on, and encrypt loopback connections too, without interrupting running jobs",
    "off": "switch to unencrypted connections that anybody can open",
    "status": "show who can use the cluster; exit with 1 if roles are not on, or if any instance is unencrypted",
    "roles": "print the etcdctl commands that create the roles for callers, servers and operators",
    "revoke": "remove an etcd user's roles for this cluster and disconnect all of that user's processes",
}
_STATES = {
    "on": "is secure: only members can connect, and all traffic is encrypted",
    "members": "admits only members, over encrypted connections; roles and `callers=` begin with `palm secure on`",
    "open": "is open: anybody who can reach its ports can call functions, read stores and drain instances",
    "securing": "is switching to encrypted connections (run `palm secure on` to finish)",
    "opening": "is switching to open connections (run `palm secure off` to finish)",
}
_REMAINING_STEPS = """\
# The roles exist, but restrict nobody until these steps are done too:
#   etcdctl user grant-role USER ROLE    (for the user of each process)
#   etcdctl auth enable
#   palm secure on --namespace {namespace} --user {admin}"""


def add_arguments(parser: CommandParser) -> None:
    operations = parser.add_subparsers(dest="operation", metavar="OPERATION", required=True)
    parsers = {
        operation: operations.add_parser(operation, help=text, description=text)
        for operation, text in _OPERATIONS.items()
    }
    for operation, default, purpose in (
        ("on", 30.0, "all instances to switch"),
        ("off", 30.0, "all instances to switch"),
        ("revoke", 3.0, "the processes of other users to confirm that they still have access"),
    ):
        text = f"seconds to wait for {purpose} (default: %(default)g)"
        parsers[operation].add_argument("--wait", type=seconds, default=default, metavar="S", help=text)
    parsers["roles"].add_argument("--server", type=name, default="SERVER", help="server name for the `serve` role")
    parsers["roles"].add_argument("--apply", action="store_true", help="run the commands (requires etcdctl)")
    parsers["revoke"].add_argument("revoked", metavar="USER", help="name of the etcd user to revoke")
    for subparser in parsers.values():
        add_client_options(subparser)


def run(args: argparse.Namespace) -> int:
    """Run the chosen operation, and return exit code 0 on success.

    The exit code is 1 on failure, or if `palm secure status` finds that the cluster or an instance is not secured.
    """
    if args.operation == "roles":
        return _roles(args)
    if args.operation == "revoke":
        return _revoke(args)
    with open_client(args) as client:
        if args.operation == "status":
            status = client.operate(security)
        else:
            change = secure if args.operation == "on" else disable_security
            status = client.operate(partial(change, timeout_ns=round(args.wait * 1e9)))
        has_users = client.operate(lambda engine: engine.host.registry.requires_login())
    _show_status(status, has_users, args)
    return 1 if args.operation == "status" and (status.state != "on" or status.open) else 0


def _show_status(status: Security, has_users: bool, args: argparse.Namespace) -> None:
    state = _state_name(status)
    if args.json:
        open_instances = [
            {"server": member.server, "instance": member.peer, "host": member.host} for member in status.open
        ]
        members = [{**member._asdict(), "count": count} for member, count in sorted(status.members.items())]
        summary = {"state": state, "guarded": len(status.guarded), "open": open_instances, "members": members}
        print(json.dumps(summary | {"requires_login": has_users}))
        return
    print_notice("secure", f"the cluster {args.namespace} {_STATES[state]}")
    if state == "open":
        _list_instances(status.guarded, "still admits only members (`palm secure off` opens it)")
        if not status.is_turned_off:
            print_notice("secure", "a new instance will be closed to outsiders if it listens beyond loopback")
    elif state == "members":
        _list_instances(status.open, "is open, because it listens on loopback or runs an older release")
    else:
        _list_instances(status.open, "does not support encryption, so members do not use it")
    if state in ("on", "members"):
        print_notice("secure", f"members: {_count_members(status)}")
        if not has_users:
            unless = ", unless it requires a client certificate" if args.cert else ""
            print_notice("secure", f"{ANYBODY_CAN_JOIN}{unless}: see `palm secure roles`")


def _state_name(status: Security) -> str:
    """Return the state, or "members" for the default of a cluster that is not made of open instances alone."""
    is_default = status.state == "open" and not status.is_turned_off
    return "members" if is_default and (status.guarded or not status.open) else status.state


def _list_instances(instances: list[Instance], text: str) -> None:
    for instance in instances:
        print_notice("secure", f"{instance.server} {instance.peer} on {instance.host} {text}")


def _count_members(status: Security) -> str:
    counts = [
        (f"instances of {name}", count) for name, count in Counter(member.server for member in status.guarded).items()
    ]
    counts += [(f"{member.role} {member.name}".strip(), count) for member, count in sorted(status.members.items())]
    return ", ".join(f"{label}: {count}" for label, count in counts) or "none"


def _revoke(args: argparse.Namespace) -> int:
    if not (args.user or args.cert):
        print_notice(
            "secure", f"revoking needs an etcd administrator: give --user {ADMIN}, with its PALM_ETCD_PASSWORD"
        )
        return 2
    if args.revoked in ("", ADMIN, args.user):
        print_notice("secure", f"cannot revoke {args.revoked!r}: name a user other than {ADMIN} and yourself")
        return 2
    with open_client(args) as client:
        revocation = client.operate(
            lambda engine: revoke(engine.host, engine.cluster, args.revoked, round(args.wait * 1e9))
        )
    _show_revocation(revocation, args)
    return 1 if revocation.roles is None and not revocation.removed else 0  # the name is probably misspelled


def _show_revocation(revocation: Revocation, args: argparse.Namespace) -> None:
    keys = [record.key for record in revocation.removed]
    if args.json:
        print(json.dumps({"user": args.revoked, "roles": revocation.roles, "removed": keys}))
        return
    if revocation.roles is None:
        print_notice("secure", f"etcd has no user {args.revoked!r}")
    else:
        print_notice("secure", f"roles removed from {args.revoked}: {', '.join(revocation.roles) or 'none'}")
    print_notice("secure", f"processes disconnected: {len(keys)}")
    for key in keys:
        print_notice("secure", f"removed {key}")


def _roles(args: argparse.Namespace) -> int:
    # Version 3 of the API is the default from etcdctl 3.4 on, and 3.6 warns about the variable in every command.
    environment = {name: value for name, value in os.environ.items() if name != "ETCDCTL_API"}
    for option, value in (
        ("ENDPOINTS", ",".join(endpoints(args))),
        ("CACERT", args.ca),
        ("CERT", args.cert),
        ("KEY", args.key),
        ("USER", args.user),
    ):
        if value:
            environment[f"ETCDCTL_{option}"] = value
    if args.user:
        environment["ETCDCTL_PASSWORD"] = password()
    for role in roles(args.namespace, args.server):
        for command in commands(args.namespace, role):
            print(shlex.join(["etcdctl", *command]), flush=True)
            if args.apply:
                try:
                    completed = subprocess.run(["etcdctl", *command], env=environment, stdout=subprocess.DEVNULL)
                except OSError as error:
                    print_error("secure", error, debug=args.debug)
                    return 1
                if completed.returncode and command[1] != "add":  # the role may exist already
                    return 1
    if args.apply:
        print(_REMAINING_STEPS.format(namespace=args.namespace, admin=ADMIN))
    return 0
