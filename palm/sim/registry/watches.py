"""Watches of one simulated process on the registry: opened, resumed from what they handed on, and asked when silent."""

from __future__ import annotations

from collections import deque
from functools import partial

from palm.errors import AuthRefused, Compacted, RegistryError, RegistryRefused
from palm.fake_etcd import values as v
from palm.ports.host import Timer
from palm.ports.registry import WatchEvent
from palm.sim.kernel import Future
from palm.sim.registry import values
from palm.sim.registry.line import Lines, MemberConnection, Process
from palm.sim.registry.session import RegistryAnswer, RegistryRequest
from palm.sim.registry.token import Token


class Watches:
    """The watches of one process. A connection that has been silent for `probe_ns` is asked for a sign of life, and
    thrown away if there is none."""

    __slots__ = ("_lines", "_probe_ns", "_process", "_reopen", "_token", "_watches")

    def __init__(self, lines: Lines, process: Process, token: Token, probe_ns: int) -> None:
        self._lines = lines
        self._process = process
        self._token = token
        self._probe_ns = probe_ns
        self._watches: dict[SimWatch, None] = {}
        """Watches that somebody reads."""
        self._reopen: Timer | None = None
        """When watches without a connection are opened again."""

    def close(self) -> None:
        for watch in list(self._watches):
            watch.end(None)
        if self._reopen is not None:
            self._reopen.cancel()

    def crash(self) -> None:
        self._watches.clear()

    def begin(self, watch: SimWatch) -> None:
        """A watch is read for the first time."""
        if self._lines.closed:
            watch.end(None)
            return
        self._watches[watch] = None
        self._open(watch, 1)

    def finish(self, watch: SimWatch) -> None:
        """A watch has ended. Its stream is closed."""
        self._watches.pop(watch, None)
        line = watch.line
        if watch.stream and line is not None and line.session is not None and not self._lines.closed:
            line.session.ask(RegistryRequest(self._lines.next_number(), "unwatch", (watch.stream,)))

    def _open(self, watch: SimWatch, failures: int) -> None:
        number = self._lines.next_number()
        opened: Future[RegistryAnswer | None] = Future()
        line = watch.line = self._lines.current
        session, life = line.link(), line.lives
        line.pending[number] = opened
        token = self._token.value or ""

        def answered(answer: RegistryAnswer | None) -> None:
            patience.cancel()
            line.pending.pop(number, None)
            if answer is None:
                if life == line.lives:
                    self._lines.leave(line)
                    line.throw_away()
            elif answer.absent:
                self._again(watch, line, failures + 1)
            elif answer.refusal is not None:
                self._denied(watch, answer.refusal, token)
            else:
                watch.stream, watch.denied = answer.value, 0
                if watch not in self._watches:
                    self.finish(watch)  # it was closed meanwhile
                elif line.probe is None:
                    self._probe_at(line, self._process.now() + self._probe_ns)

        patience = self._process.call_at(self._process.now() + self._probe_ns, partial(opened.set, None))
        opened.then(answered)
        first, end = watch.range
        request = v.WatchRequest(key=first, range_end=end, start_revision=watch.handed_on + 1)
        session.ask(RegistryRequest(number, "watch", (request,), token))

    def told(self, line: MemberConnection, answer: RegistryAnswer) -> None:
        """A stream on this connection has sent something."""
        for watch in list(self._watches):
            if watch.line is line and watch.stream == answer.stream:
                if answer.absent:
                    self._again(watch, line, 1)
                else:
                    watch.heard(answer.value)

    def broken(self, line: MemberConnection) -> None:
        """Open the watches of this connection on the next one."""
        if self._lines.closed:
            return
        for watch in self._watches:
            if watch.line is line:
                watch.line, watch.stream = None, 0
                self._reopen_later(1)

    def _again(self, watch: SimWatch, line: MemberConnection, failures: int) -> None:
        watch.line, watch.stream = None, 0
        self._lines.leave(line)
        self._reopen_later(failures)

    def _denied(self, watch: SimWatch, refusal: v.EtcdRefused, token: str) -> None:
        """etcd denies a watch whose token is not known as it denies one that is not permitted: a fresh one tells."""
        watch.line, watch.stream = None, 0
        watch.denied += 1
        if not self._token.used or watch.denied > 1:
            watch.end(values.refused("watch", refusal))
        else:
            self._process.spawn(self._with_fresh_token(watch, token), "token")

    async def _with_fresh_token(self, watch: SimWatch, stale: str) -> None:
        try:
            await self._token.get(self._probe_ns, stale=stale)
        except AuthRefused as refusal:
            watch.end(refusal)
        except RegistryError:
            watch.denied = 0  # nobody was there to ask
        self._reopen_later(1)

    def _reopen_later(self, failures: int) -> None:
        if self._reopen is None:
            when = self._process.now() + self._lines.pause(failures)
            self._reopen = self._process.call_at(when, partial(self._reopen_all, failures))

    def _reopen_all(self, failures: int) -> None:
        self._reopen = None
        for watch in list(self._watches):
            if watch.line is None:
                self._open(watch, failures)

    # -- silence -------------------------------------------------------------------------------------------------------

    def _probe_at(self, line: MemberConnection, when: int) -> None:
        line.probe = self._process.call_at(when, partial(self._look, line))

    def _look(self, line: MemberConnection) -> None:
        """After `probe_s` of silence ask how far the streams are, after half as much again anything at all, and after
        as much again give the line up."""
        line.probe = None
        streams = [watch.stream for watch in self._watches if watch.line is line and watch.stream]
        if not streams or line.session is None or self._lines.closed:
            return
        now, half = self._process.now(), self._probe_ns // 2
        silent = now - line.heard_at
        if silent < 2 * half:
            self._probe_at(line, line.heard_at + self._probe_ns)
            return
        if silent < 3 * half:
            for stream in streams:
                line.session.ask(RegistryRequest(self._lines.next_number(), "progress", (stream,)))
        elif silent < 4 * half:
            line.session.ask(RegistryRequest(self._lines.next_number(), "hello"))
        else:
            self._lines.leave(line)
            line.throw_away()
            return
        self._probe_at(line, now + half)


class SimWatch:
    """palm.ports.registry.Watch. Nothing is asked before it is iterated.

    What has arrived and was not read waits here, and counts as handed on; the history that etcd keeps bounds it.
    """

    __slots__ = (
        "_begun",
        "_error",
        "_key",
        "_over",
        "_prefix",
        "_ready",
        "_wake",
        "_watches",
        "denied",
        "handed_on",
        "line",
        "stream",
    )

    def __init__(self, watches: Watches, prefix: str, after: int) -> None:
        self._watches = watches
        self._prefix = prefix
        self._key = values.range_of(prefix)
        self._ready: deque[tuple[WatchEvent, ...]] = deque()
        self._begun = False
        self._over = False
        self._error: Exception | None = None
        self._wake: Future[None] | None = None
        self.handed_on = after
        self.line: MemberConnection | None = None
        """The connection that it uses or waits for. None between two connections."""
        self.stream = 0
        self.denied = 0
        """Number of refusals in a row."""

    @property
    def range(self) -> tuple[bytes, bytes]:
        return self._key

    def __aiter__(self) -> SimWatch:
        return self

    async def __anext__(self) -> tuple[WatchEvent, ...]:
        if not self._begun and not self._over:
            self._begun = True
            self._watches.begin(self)
        while not self._ready and not self._over:
            self._wake = Future()
            await self._wake
        if self._ready:
            return self._ready.popleft()
        error, self._error = self._error, None
        if error is not None:
            raise error
        raise StopAsyncIteration

    async def aclose(self) -> None:
        self._ready.clear()
        self.end(None)

    def heard(self, answer: v.WatchAnswer) -> None:
        """The stream of this watch has sent something."""
        if answer.compact_revision:
            self.end(
                Compacted(
                    f"watch of {self._prefix!r} cannot go on from revision {self.handed_on + 1}: history is compacted "
                    f"up to {answer.compact_revision}; list again and watch from there",
                    compact_revision=answer.compact_revision,
                )
            )
            return
        if answer.created and answer.revision < self.handed_on:
            self.end(
                Compacted(
                    f"watch of {self._prefix!r} cannot go on from revision {self.handed_on + 1}: the registry is at "
                    f"{answer.revision}, and has lost data; list again and watch from there"
                )
            )
            return
        if answer.canceled:
            self.end(RegistryRefused(f"watch of {self._prefix!r}: {answer.cancel_reason or 'cancelled by etcd'}"))
            return
        changes = tuple(values.change(event) for event in answer.events if event.kv.mod_revision > self.handed_on)
        if changes:
            self.handed_on = changes[-1].record.mod_revision
            self._ready.append(changes)
            self._notify()

    def end(self, error: Exception | None) -> None:
        """Nothing more will come. `error` is raised once all earlier events were read."""
        if not self._over:
            self._over = True
            self._error = error
            self._watches.finish(self)
            self._notify()

    def _notify(self) -> None:
        if self._wake is not None:
            self._wake.set(None)
