"""The registry of a simulated world: etcd's members, their clock, and what can go wrong with them.

Clients reach each member by sessions on the simulated network, so that links to it can be cut like any other. The state
outlives `down`; leases get their whole ttl again when somebody leads anew, as in etcd. Who leads is
`palm.sim.registry.members`.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any, Literal

from palm.fake_etcd import values as v
from palm.fake_etcd.auth import Auth
from palm.fake_etcd.member import Backup, Etcd
from palm.ports.host import Timer
from palm.sim.draws import DrawKey
from palm.sim.kernel import Clock
from palm.sim.network import Ends, Network, Rule
from palm.sim.registry.members import PLACE as PLACE
from palm.sim.registry.members import Members
from palm.sim.registry.session import RegistryAnswer, RegistryRequest, RegistrySession
from palm.sim.user_code.import_time import EPOCH_NS

PATIENCE_NS = 1_000_000_000
"""What a new leader gives each lease beside its whole ttl: etcd's election timeout."""
WRITES = frozenset({"put", "delete_range", "txn", "lease_grant", "lease_revoke"})
Applied = Literal["all", "none", "some"]
USER, PASSWORD = "palm", "secret"
"""Whom a registry knows that wants to know who asks."""


class RegistryServer:
    """etcd, with its clock and its faults. Each fault counts its effects in `bitten`."""

    def __init__(
        self, network: Network, *, members: int = 1, etcd: Etcd | None = None, answer_ns: int = 300_000
    ) -> None:
        """`answer_ns`: how long etcd works on one request."""
        self.network = network
        self.kernel: Clock = network.kernel
        self.etcd = etcd if etcd is not None else Etcd()
        self.auth: Auth | None = None
        """None: everybody may do everything."""
        self.readers: dict[tuple[str, str], int] = {}
        """Clients that may not write, and how often each has tried to."""
        self.has_space = True
        """False: etcd's quota is used up, and it refuses writes that need space."""
        self.history: int | None = None
        """Number of revisions that are kept. None: all."""
        self.notifies_progress = False
        """Every watch is told its progress without asking."""
        self.progress_overtakes = False
        """A progress answer can come before events that are late, as in etcd before 3.4.25 and 3.5.8."""
        self.on_watch: Callable[[str, int], None] = lambda client, events: None
        """Called with a client's label and the number of events that its watch gets."""
        self.bitten: dict[str, int] = {}
        self._answer_ns = answer_ns
        self._lag_ns = 0
        self._watches_at = 0
        self._late: list[tuple[int, Timer, Callable[[], None]]] = []
        self._unsure = 0
        self._unsure_applied: Applied = "all"
        self._unsure_key = DrawKey(self.kernel.seed, "registry/unsure")
        self._unsure_count = 0
        self._tick: Timer | None = None
        self._tick_at = 0
        self._sessions: dict[RegistrySession, Callable[[], None]] = {}
        self._streams: dict[int, RegistrySession] = {}
        self._parked: list[tuple[RegistrySession, RegistryRequest]] = []
        self._saved: Backup | None = None
        self._crashed: set[int] = set()
        """Members that stay down until they are restarted, whatever other fault ends."""
        self.members = Members(
            network, members, on_leader=self._led, on_touch=self._touched, on_streams=self._end_streams
        )

    def open(
        self,
        client: tuple[str, str],
        name: str,
        heard: Callable[[list[RegistryAnswer]], None],
        lost: Callable[[], None],
        member: int = 0,
    ) -> RegistrySession:
        """Open a session for a client. `lost` is called when the client notices that the server has closed it."""
        session = RegistrySession(self, member, self.members.places[member], client, name, heard)
        self._sessions[session] = lost
        return session

    def want_password(self, token_ttl_ns: int) -> None:
        """From now on, only USER with PASSWORD may use `/palm/`."""
        self.auth = Auth(token_ttl_ns)
        self.auth.add_user(USER, PASSWORD, "/palm/")

    # -- troubles of all -----------------------------------------------------------------------------------------------

    @property
    def is_up(self) -> bool:
        """Whether at least one member is up."""
        return any(self.members.up)

    def down(self) -> None:
        """Stop all members: connections break, and new ones are refused. The data stay."""
        if self.is_up:
            self.kernel.trace.record(PLACE, PLACE, "down")
            for member in range(self.members.count):
                self.members.crash(member)
            self._break_sessions("down")

    def up(self) -> None:
        """Start all members that have not crashed, with their data. Leases get their whole ttl again once there is a
        leader."""
        back = [m for m, is_up in enumerate(self.members.up) if not is_up and m not in self._crashed]
        if back:
            self.kernel.trace.record(PLACE, PLACE, "up")
            if not self.is_up:
                self.etcd.started((EPOCH_NS + self.kernel.now) // 1_000_000)
                if self.auth is not None:
                    self.auth.forget_tokens()
            for member in back:
                self.members.restart(member)

    def backup(self) -> int:
        """Keep a copy of the data for `lose_data`. Returns its revision."""
        self._saved = self.etcd.backup()
        return self.etcd.revision

    def lose_data(self) -> int:
        """Stop as by `down`, and replace the data by the last `backup`, or by nothing. Returns the number of lost
        revisions."""
        self.down()
        before = self.etcd.revision
        self.etcd.lose_data(self._saved, self.kernel.now)
        return before - self.etcd.revision

    def crash_all(self) -> None:
        """As `down`, until `restart_all`."""
        self.down()
        self._crashed.update(range(self.members.count))

    def restart_all(self) -> None:
        self._crashed.clear()
        self.up()

    def lose_quorum(self) -> list[Rule]:
        """Leave too few members: no lease ends, and no request is decided. A single member says that it has no leader.
        Of several, a majority is frozen, and the rules that hold their requests are returned."""
        members = self.members
        if members.count > 1:
            return [members.freeze(member, "lose-quorum") for member in range(members.majority)]
        if not members.headless:
            self.kernel.trace.record(PLACE, PLACE, "no quorum")
            members.headless = True
            members.look()
            self._break_sessions("lose-quorum")  # `hasleader` on a watch: a member without a leader ends it
        return []

    def regain_quorum(self) -> None:
        """A leader is elected, and leases get their whole ttl again."""
        members = self.members
        if members.count > 1:
            for member in range(members.majority):
                members.thaw(member)
        elif members.headless:
            self.kernel.trace.record(PLACE, PLACE, "quorum")
            members.headless = False
            members.look()

    # -- troubles of one -----------------------------------------------------------------------------------------------

    def crash(self, member: int) -> None:
        """Stop one member: its connections break, and new ones are refused, until `restart`."""
        self._crashed.add(member)
        if self.members.up[member]:
            place = self.members.places[member]
            self.kernel.trace.record(place, place, "down")
            self.members.crash(member)
            self._break_sessions(place, member=member)

    def restart(self, member: int) -> None:
        """Start the member. It knows at once what the others know. Does nothing if it is up."""
        self._crashed.discard(member)
        if not self.members.up[member]:
            place = self.members.places[member]
            self.kernel.trace.record(place, place, "up")
            self.members.restart(member)

    # -- troubles of what it says --------------------------------------------------------------------------------------

    def expire(self, lease: int) -> None:
        """End a lease now, as if it had not been renewed. Raises EtcdRefused if there is none."""
        self.etcd.lease_revoke(lease, self.kernel.now)
        self._bit("expire")
        self._settle()

    def compact(self, revision: int | None = None) -> None:
        """Forget the history below `revision`, or below the newest one."""
        self.etcd.compact(self.etcd.revision if revision is None else revision, self.kernel.now)
        self._bit("compact")
        self._settle()

    def lag_watch(self, by_ns: int) -> None:
        """Delay all events to watches from now on. 0 ends this, and late events come at once."""
        self._lag_ns = by_ns
        if not by_ns:
            late, self._late = self._late, []
            for moment, timer, say in late:
                if moment > self.kernel.now:
                    timer.cancel()
                    self.kernel.call_soon(say)
            self._watches_at = self.kernel.now
        self._settle()

    def drop_watches(self) -> None:
        """Break every session that has a watch."""
        self._break_sessions("drop-watch", watching=True)

    def reset(self, ends: Ends) -> int:
        """Break the sessions on these links. Returns how many there were."""
        broken = 0
        for session, lost in list(self._sessions.items()):
            here, there = session.up.path.src, session.up.path.dst
            if self.network.meant(ends, here, there) or self.network.meant(ends, there, here):
                session.forget()
                self.kernel.call_soon(lost)
                broken += 1
        return broken

    def make_space(self) -> None:
        """Accept writes again."""
        self.has_space = True

    def unsure(self, writes: int = 1, applied: Applied = "all") -> None:
        """Lose the answers to the next `writes` writes. All of them are applied, or none, or each by chance."""
        self._unsure = writes
        self._unsure_applied = applied

    def refuse_users(self) -> None:
        """Change the password, and make all tokens invalid."""
        assert self.auth is not None, "a registry that wants no password has none to change"
        self.auth.set_password(USER, "another")

    def trust_users(self) -> None:
        """Change the password back."""
        assert self.auth is not None, "a registry that wants no password has none to change"
        self.auth.set_password(USER, PASSWORD)

    # -- serving -------------------------------------------------------------------------------------------------

    def asked(self, session: RegistrySession, ask: RegistryRequest) -> None:
        """A request has arrived."""
        members, member = self.members, session.member
        if not members.up[member]:
            self._bit(members.places[member] if self.is_up else "down")
            session.say(ask.number, absent="connection refused")
        elif ask.method == "hello" and members.count > 1:
            self._later(partial(session.say, ask.number))  # whoever is up can say that much
        elif not members.serves(member):
            self._bit("lose-quorum")
            if members.is_unaware(member):
                self._parked.append((session, ask))
            else:
                self._later(partial(session.say, ask.number, absent="no leader"))
        elif self._unsure and ask.method in WRITES:
            self._doubt(session, ask)
            self._settle()
        else:
            self._answer(session, ask)
            self._settle()

    def _answer(self, session: RegistrySession, ask: RegistryRequest) -> None:
        try:
            value = self._do(session, ask)
        except v.EtcdRefused as refusal:
            if refusal.refusal is v.Refusal.AUTH_FAILED:
                self._bit("refuse")
            self._later(partial(session.say, ask.number, refusal=refusal))
        else:
            self._later(partial(session.say, ask.number, value=value))

    def _doubt(self, session: RegistrySession, ask: RegistryRequest) -> None:
        """Apply the write or not, without an answer. A refusal is answered."""
        self._unsure_count += 1
        by_chance = self._unsure_applied == "some" and self._unsure_key.unit(self._unsure_count) < 0.5
        if self._unsure_applied == "all" or by_chance:
            try:
                self._do(session, ask)
            except v.EtcdRefused as refusal:
                self._later(partial(session.say, ask.number, refusal=refusal))
                return
        self._unsure -= 1
        self._bit("unsure")

    def forget(self, session: RegistrySession) -> None:
        """The session has ended."""
        self._sessions.pop(session, None)
        for stream in session.streams:
            self._streams.pop(stream, None)
            self.etcd.watch_close(stream)

    def _do(self, session: RegistrySession, ask: RegistryRequest) -> Any:
        now = self.kernel.now
        if self.auth is not None and ask.method not in ("hello", "authenticate", "unwatch", "progress"):
            self.auth.check(ask.token, ask.method, ask.arguments, now)
        if session.client in self.readers and ask.method in ("put", "txn", "delete_range"):
            self.readers[session.client] += 1
            raise v.EtcdRefused(v.Refusal.PERMISSION_DENIED)
        match ask.method:
            case "hello":
                return None
            case "authenticate":
                if self.auth is None:
                    raise v.EtcdRefused(v.Refusal.AUTH_DISABLED)
                user, password = ask.arguments
                return self.auth.authenticate(user, password, now)
            case "watch":
                (request,) = ask.arguments
                stream = self.etcd.watch_open(now)
                self._streams[stream] = session
                session.streams[stream] = None
                self.etcd.watch_create(stream, replace(request, progress_notify=self.notifies_progress), now)
                return stream
            case "unwatch":
                (stream,) = ask.arguments
                if stream in session.streams:
                    self._close_stream(session, stream)
                return None
            case "progress":
                (stream,) = ask.arguments
                if stream in session.streams:
                    self.etcd.progress(stream, now)
                return None
            case "put" | "txn" | "lease_grant" if not self.has_space:
                self._bit("no space")
                raise v.EtcdRefused(v.Refusal.NO_SPACE)
            case _:
                value = getattr(self.etcd, ask.method)(*ask.arguments, now)
                if self.history is not None:
                    self._keep_history(self.history)
                return value

    def _keep_history(self, revisions: int) -> None:
        oldest = self.etcd.revision - revisions
        if oldest > max(1, self.etcd.compact_revision):
            self.etcd.compact(oldest, self.kernel.now)

    # -- who leads -----------------------------------------------------------------------------------------------------

    def _led(self, leader: int | None) -> None:
        if leader is None:
            self.etcd.demote()
        else:
            self.etcd.promote(self.kernel.now, PATIENCE_NS)

    def _touched(self, member: int) -> None:
        """The member sees a leader again. It now answers the reads and renewals that came meanwhile. Writes were lost
        on their way to the former leader."""
        parked, self._parked = self._parked, [one for one in self._parked if one[0].member != member]
        for session, ask in parked:
            if session.member == member and not session.closed and ask.method not in WRITES:
                self._answer(session, ask)
        self._settle()

    def _end_streams(self, member: int) -> None:
        for session in list(self._sessions):
            if session.member == member:
                for stream in list(session.streams):
                    if not session.closed:  # what was lost on its way has broken it
                        self._bit("lose-quorum")
                        self._close_stream(session, stream)
                        session.say(0, stream=stream, absent="no leader")

    def _close_stream(self, session: RegistrySession, stream: int) -> None:
        del session.streams[stream], self._streams[stream]
        self.etcd.watch_close(stream)

    # -- what watches hear ---------------------------------------------------------------------------------------------

    def _settle(self) -> None:
        """Send the events of watches, and set a timer for etcd's next action."""
        for stream in self.etcd.ready():
            session = self._streams[stream]
            if self.members.serves(session.member):
                for answer in self.etcd.watch_take(stream):
                    self._say(session, stream, answer)
        deadline = self.etcd.deadline
        if deadline is not None and (self._tick is None or deadline < self._tick_at):
            if self._tick is not None:
                self._tick.cancel()
            self._tick_at = deadline
            self._tick = self.kernel.call_at(deadline, self._ticked)

    def _say(self, session: RegistrySession, stream: int, answer: v.WatchAnswer) -> None:
        if answer.events:
            self.on_watch(session.down.dst, len(answer.events))
        say = partial(session.say, 0, stream=stream, value=answer)
        if self.progress_overtakes and answer.watch_id == -1:
            self._later(say)
            return
        if self._lag_ns:
            self._bit("lag-watch")
        # What was said late must not be overtaken when the lag ends: a stream keeps its order.
        self._watches_at = max(self._watches_at, self.kernel.now + self._answer_ns + self._lag_ns)
        timer = self.kernel.call_at(self._watches_at, say)
        if self._lag_ns:
            self._late.append((self._watches_at, timer, say))

    def _ticked(self) -> None:
        self._tick = None
        if self.is_up:
            self.etcd.tick(self.kernel.now)
            self._settle()

    def _later(self, say: Callable[[], None]) -> None:
        self.kernel.call_at(self.kernel.now + self._answer_ns, say)

    def _break_sessions(self, why: str, *, watching: bool = False, member: int | None = None) -> None:
        for session, lost in list(self._sessions.items()):
            if (watching and not session.streams) or (member is not None and session.member != member):
                continue
            self._bit(why)
            if self.network.passes(session.down.path.src, session.down.path.dst):
                session.down.after_all(lost, session.down.path.link.delay.sample(0.5))
            session.forget()

    def _bit(self, trouble: str) -> None:
        self.bitten[trouble] = self.bitten.get(trouble, 0) + 1
