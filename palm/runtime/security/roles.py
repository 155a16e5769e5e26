"""The etcd roles for users who call, serve or operate: which keys each may write. PALM has no other rights than
these."""

from __future__ import annotations

from typing import NamedTuple

from palm.wire.record import cluster_prefix, count_key, instances_prefix, kind_key, leader_key
from palm.wire.store import store_key


class Role(NamedTuple):
    """May write `prefixes` and `keys`, and read the whole namespace."""

    name: str
    prefixes: tuple[str, ...]
    keys: tuple[str, ...] = ()


def roles(cluster: str, server: str) -> list[Role]:
    """The roles for users who only call, who serve `server`, and who operate."""
    base = cluster_prefix(cluster)
    calls = f"{base}clients/"
    return [
        Role(f"palm-{cluster}-call", (calls,)),
        Role(
            f"palm-{cluster}-serve-{server}",
            (calls, f"{base}callers/{server}/", instances_prefix(cluster, server)),
            tuple(make(cluster, server) for make in (kind_key, leader_key, count_key, store_key)),
        ),
        Role(f"palm-{cluster}-operate", (calls, f"{base}operators/")),
    ]


def commands(cluster: str, role: Role) -> list[list[str]]:
    """The arguments of the `etcdctl` calls that make the role."""
    grant = ["role", "grant-permission", role.name]
    return [
        ["role", "add", role.name],
        [*grant, "read", "--prefix", cluster_prefix(cluster)],
        *([*grant, "readwrite", "--prefix", prefix] for prefix in role.prefixes),
        *([*grant, "readwrite", key] for key in role.keys),
    ]
