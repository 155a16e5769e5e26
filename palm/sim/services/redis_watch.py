"""Corrects the commands for which fakeredis and Redis disagree on whether they abort a `WATCH`."""

from __future__ import annotations

from collections.abc import Sized
from itertools import takewhile
from typing import Any, NamedTuple

from fakeredis._socket import FakeSocket
from fakeredis.model import Hash, ZSet

from palm.sim.user_code.patching.patches import patched

_ABORT_IF_CHANGED = frozenset(
    {"lpop", "rpop", "sadd", "smove", "zincrby"}
    | {"xackdel", "xcfgset", "xdel", "xdelex", "xgroup create", "xidmprecord"}
    | {"hexpire", "hexpireat", "hgetex", "hpersist", "hpexpire", "hpexpireat"}
)
"""The commands that abort exactly if they change the key's `_Summary`."""

_ABORT_IF_CHANGED_WITH_OPTION = {"getex": b"PERSIST", "zadd": b"INCR"}

_MAY_WRITE_NOTHING = frozenset(
    {"bitop", "getex", "sort"}
    | {"sdiffstore", "sinterstore", "sunionstore"}
    | {"zdiffstore", "zinterstore", "zrangestore", "zunionstore"}
    | {"georadius", "georadiusbymember", "geosearchstore"}
)
"""The commands for which fakeredis reports a write to a key that exists neither before nor afterwards."""


class CorrectedSocket(FakeSocket):
    """fakeredis's end of a connection, whose commands abort the same transactions as in Redis."""

    def _run_command(self, func: Any, sig: Any, args: list[Any], from_script: bool) -> Any:
        """Run one command. Those within a transaction or a script come here too."""
        db = self._db
        must_change = _aborts_only_if_changed(sig.name, args)
        if not must_change and sig.name not in _MAY_WRITE_NOTHING:
            return super()._run_command(func, sig, args, from_script)
        watched = {key: _summarize(db.get(key), args) for key in args if db.has_watch(key)}
        if not watched:
            return super()._run_command(func, sig, args, from_script)

        reported: set[bytes] = set()
        with patched(db, "_mark_watchers", reported.add):
            reply = super()._run_command(func, sig, args, from_script)
        for key, before in watched.items():
            after = _summarize(db.get(key), args)
            if after != before:
                reported.add(key)
            elif must_change or after is None:
                reported.discard(key)
        for key in reported:
            db._mark_watchers(key)
        return reply

    def _lmpop(self, *args: Any, **options: Any) -> list[Any] | None:
        """Pop for LMPOP and BLMPOP. fakeredis neither reports that write nor deletes a list that it empties."""
        popped = super()._lmpop(*args, **options)
        if popped is not None:
            key = popped[0]
            self._db._mark_watchers(key)
            if key in self._db and not self._db[key].value:
                del self._db[key]
        return popped


class _Summary(NamedTuple):
    """Enough of a key to tell whether one of the commands above has changed it, without copying its value."""

    length: int | None
    expires_at: float | None
    members: list[float | None]
    """The scores of a sorted set's members, or the expiry times of a hash's fields, that the command may name."""


def _summarize(item: Any, args: list[bytes]) -> _Summary | None:
    """Return None for a missing key."""
    if item is None:
        return None
    length = len(item.value) if isinstance(item.value, Sized) else None
    members: list[float | None] = []
    if isinstance(item.value, ZSet):
        members = [item.value.get(member) for member in args]
    elif isinstance(item.value, Hash):
        members = [item.value.get_key_expireat(field) for field in args]
    return _Summary(length, item.expireat, members)


def _aborts_only_if_changed(name: str, args: list[bytes]) -> bool:
    if option := _ABORT_IF_CHANGED_WITH_OPTION.get(name):
        # The options follow the key, and end at the first number.
        return option in map(bytes.upper, takewhile(bytes.isalpha, args[1:]))
    return name in _ABORT_IF_CHANGED
