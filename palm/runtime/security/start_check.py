"""Checks, when an instance starts, whom it admits and whether its `callers=` options have an effect."""

from __future__ import annotations

from typing import Collection

from palm.errors import BadRequest, StartFailed
from palm.ports.registry import Registry
from palm.runtime.security.secure_listener import SecureListener

ANYBODY_CAN_JOIN = "etcd has no users, so anybody who can reach it can join"


class RolesAreOff(StartFailed, BadRequest):
    """A server with `callers=` was started before `palm secure on`. Starting it again would not help."""


async def check_security(
    listener: SecureListener, registry: Registry, server: str, restricted: Collection[str]
) -> list[str]:
    """Return the lines that tell the operator how a started listener is protected. `restricted` has the names of the
    functions with `callers=`.

    Raises `RolesAreOff` if etcd's users suggest a protection that those functions would not get, or `RegistryError`.
    """
    membership, settings = listener.membership, listener.settings
    if not (settings.is_exposed or membership.is_guarded or restricted):
        return []
    has_users = await registry.requires_login()
    has_roles = membership.state == "on"
    lines = []
    if listener.is_guarded:
        roles = "with roles" if has_roles else "and each of them may do everything until `palm secure on`"
        warning = "" if has_users else f"; {ANYBODY_CAN_JOIN} (see `palm secure roles`)"
        lines.append(f"{server} encrypts its connections and admits only members, {roles}{warning}")
    elif settings.is_exposed:
        lines.append(
            f"{server} is open: anyone who can reach that port can call it, use its store and drain it "
            "(`palm secure on` restricts access to members)"
        )
    if restricted and not (has_users and has_roles):
        problem = f"`callers=` of {', '.join(restricted)} has no effect"
        if has_users and settings.requires_roles and not membership.is_turned_off:
            raise RolesAreOff(
                f"{server} does not start: etcd requires a login, but roles are not on, so {problem}; run "
                "`palm secure on --user root`, or `palm secure off --user root` for a cluster that anybody may use"
            )
        cause = "etcd has no users (see `palm secure roles`)" if has_roles else "roles are off (see `palm secure on`)"
        lines.append(f"{server} lets every client call all its functions: {problem} while {cause}")
    return lines
