"""Tells whether a pooler such as PgBouncer is in session mode, without leaving any state in its sessions.

A pooler does not reveal its mode, and on a busy one, any pattern of session ids can occur by chance. So two connections
also read their sessions' counters of transactions, which show whether anybody else has used a session in between.

Suppose that nobody has, and that the pooler is in transaction mode. Both sessions are then idle between the queries.
A pooler that reuses the newest idle session would give the first connection's session to the second when they take
turns. One that uses round robin would switch sessions when a connection asks twice in a row. If neither happens, each
connection owns its session.
"""

from __future__ import annotations

from contextlib import closing
from itertools import pairwise
from typing import Callable, NamedTuple, Protocol

from palm.ports.journal import Row

MAX_ATTEMPTS = 20
"""An attempt is inconclusive if it reaches two poolers behind one address, or if an idle session runs a transaction of
its own to update its caches.
"""

_TURNS = 0, 1, 0, 1, 1, 0
_SESSION = (
    "SELECT pid, CAST(split_part(virtualxid, '/', 2) AS BIGINT), host(inet_client_addr()) FROM pg_locks "
    "WHERE pid = pg_backend_pid() AND locktype = 'virtualxid'"
)


class Connection(Protocol):
    def execute(self, sql: str) -> list[Row]: ...
    def close(self) -> None: ...


class _Session(NamedTuple):
    pid: int
    transactions: int
    pooler_address: str | None


def owns_session(connection: Connection, connect: Callable[[], Connection]) -> bool:
    """Return whether a connection through a pooler has proved to have a session of its own."""
    for _ in range(MAX_ATTEMPTS):
        seen: tuple[list[_Session], list[_Session]] = [], []
        with closing(connect()) as other:
            for turn in _TURNS:
                seen[turn].append(_Session(*(other, connection)[turn].execute(_SESSION)[0]))
        steps = [step for sessions in seen for step in pairwise(sessions)]
        first, second = (sessions[0] for sessions in seen)
        if first.pid == second.pid or any(before.pid != after.pid for before, after in steps):
            return False
        is_undisturbed = all(after.transactions == before.transactions + 1 for before, after in steps)
        if is_undisturbed and first.pooler_address == second.pooler_address:
            return True
    return False
