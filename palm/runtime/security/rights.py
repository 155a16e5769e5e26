"""Authorization: decides which requests each member of a secure cluster may send to a server.

The key prefix of a member's registry record determines its permissions (see `palm.wire.secure_record.MemberRecord`).
Any member may call a function, unless the function restricts access with the `callers` option. A server's key-value
store may be used only by that server and by cluster operators. Only operators may read logs and drain instances.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Callable, Mapping

from palm.core.effect import Invoke
from palm.core.event import Finished
from palm.core.message import Cancel, Control, Declined, Failure, Header, Leave, Payload, Peer, Status, StopRequest
from palm.core.store.replica import FUNCTION as COPY
from palm.core.store_data.protocol import FUNCTION as STORE
from palm.runtime.security.membership import Membership
from palm.runtime.user_code.declarations.functions import Function
from palm.runtime.user_code.declarations.options import options_of

INTERNAL_FUNCTIONS = (COPY, STORE, "_log_query")
"""The built-in functions that only the server itself and operators may call."""


class Rights:
    """The access checks of one server. The checks allow everything unless the cluster is in secure mode."""

    def __init__(
        self,
        membership: Membership,
        server: str,
        functions: Mapping[str, Function],
        warn: Callable[[str], None],
    ) -> None:
        self._membership = membership
        self._server = server
        self._warn = warn
        self._callers = {name: (*callers, server) for name, callers in restrictions_of(functions).items()}

    @property
    def restrictions(self) -> Mapping[str, tuple[str, ...]]:
        """The names that may call each restricted function, if the restrictions apply now."""
        return self._callers if self._membership.state == "on" else {}

    def denial_reason(self, header: Header) -> str:
        """Return the reason why a message must not run, or "" if it may."""
        function = header.target.function
        callers = (self._server,) if function in INTERNAL_FUNCTIONS else self._callers.get(function)
        if callers is None or self._membership.state != "on":
            return ""
        member = self._membership.member(header.job.client)
        if member is not None and (member.name in callers or (member.role == "operators" and function != COPY)):
            return ""
        return restriction_text("" if member is None else member.name, self._server, function, callers)

    def with_verified_caller(self, header: Header) -> Header:
        """Return the message header with a verified caller name. In a secure cluster, the name that the client claims
        is replaced by the name in its registry key, which etcd's permissions protect.
        """
        if self._membership.state != "on":
            return header
        member = self._membership.member(header.job.client)
        name = "" if member is None else member.name
        return header if name == header.caller else replace(header, caller=name)

    def may_read_logs(self, peer: Peer) -> bool:
        member = self._membership.member(peer)
        return self._membership.state != "on" or member is not None and member.role == "operators"

    def may_send(self, peer: Peer, message: Header | Control) -> bool:
        """Return whether `peer` is allowed to send this message. Only server instances may send messages that belong to
        another client's job, because they forward messages along a route.
        """
        if self._membership.state != "on":
            return True
        member = self._membership.member(peer)
        if member is None:
            return False
        if isinstance(message, Leave):
            is_operator = member.role == "operators"
            if not is_operator:
                self._warn(f"ignored a drain request from {peer}: not an operator")
            return is_operator
        if member.role == "instances":
            return True
        if isinstance(message, Header):
            return message.job.client == peer
        return not isinstance(message, Cancel | StopRequest | Declined) or message.job.client == peer


def restrictions_of(functions: Mapping[str, Function]) -> dict[str, tuple[str, ...]]:
    """Return the `callers` option of each function that has one."""
    options = {name: options_of(function).callers for name, function in functions.items()}
    return {name: callers for name, callers in options.items() if callers is not None}


def restriction_text(caller: str, server: str, function: str, callers: tuple[str, ...]) -> str:
    return (
        f"{repr(caller) if caller else 'this client'} may not call {server}.{function}: it is restricted to operators "
        f"and {', '.join(callers)} (`palm secure roles` lists the etcd roles)"
    )


def refusal(effect: Invoke, reason: str, server: str, peer: Peer) -> Finished:
    """Return the event that fails every message of a batch because the caller lacks permission."""
    sequences = effect.batch.sequences
    function = effect.batch.header.target.function
    failure: Payload = Failure("BAD_REQUEST", "Forbidden", reason, "", server, function, peer)
    return Finished(effect.invoke_id, sequences, [failure] * len(sequences), [Status.FAILED] * len(sequences))
