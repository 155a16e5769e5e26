"""Defines the etcd roles for callers, servers and operators. All permissions in PALM follow from these roles."""

from __future__ import annotations

from typing import NamedTuple

from palm.wire.record import cluster_prefix, instances_prefix, kind_key, leader_key, rates_prefix, term_offset_key
from palm.wire.store import store_key


class Role(NamedTuple):
    """An etcd role that may read all of the cluster's keys, and may write the given `keys` and the keys under
    `prefixes`.
    """

    name: str
    prefixes: tuple[str, ...]
    keys: tuple[str, ...] = ()


def roles(cluster: str, server: str) -> list[Role]:
    """Return the roles for callers, for instances of `server`, and for operators, in that order."""
    base = cluster_prefix(cluster)
    calls = f"{base}clients/"
    return [
        Role(f"palm-{cluster}-call", (calls,)),
        Role(
            f"palm-{cluster}-serve-{server}",
            (calls, f"{base}callers/{server}/", instances_prefix(cluster, server), rates_prefix(cluster, server)),
            tuple(make(cluster, server) for make in (kind_key, leader_key, term_offset_key, store_key)),
        ),
        Role(f"palm-{cluster}-operate", (calls, f"{base}operators/")),
    ]


def commands(cluster: str, role: Role) -> list[list[str]]:
    """Return the arguments of the `etcdctl` commands that create the role."""
    grant = ["role", "grant-permission", role.name]
    return [
        ["role", "add", role.name],
        [*grant, "read", "--prefix", cluster_prefix(cluster)],
        *([*grant, "readwrite", "--prefix", prefix] for prefix in role.prefixes),
        *([*grant, "readwrite", key] for key in role.keys),
    ]


def advice_for_write(key: str) -> str:
    """Return advice for a permission error, naming the least privileged etcd role that may write `key`."""
    match key.split("/"):
        case ["", "palm", _, "secure"]:
            return "only an etcd administrator may change a cluster's security: use --user root"
        case ["", "palm", cluster, _, server, *_]:
            for role in roles(cluster, server):
                if key in role.keys or key.startswith(role.prefixes):
                    return f"the etcd user needs the role {role.name}; see `palm secure roles`"
    return f"the etcd user may not write {key!r}"


def advice_for_read(key: str) -> str:
    """Return advice for a permission error, naming the etcd roles that may read `key`."""
    match key.split("/"):
        case ["", "palm", cluster, _, *_]:
            call, serve, operate = (role.name for role in roles(cluster, "SERVER"))
            return f"the etcd user needs one of the roles {call}, {serve} or {operate}; see `palm secure roles`"
    return f"the etcd user may not read {key!r}"
