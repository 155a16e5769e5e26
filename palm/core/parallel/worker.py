"""What an instance does as a worker: its link to the leader, how much work it asks for, and its answers.

Answers are sent together, as a frame for each would cost more than a short function does. They wait while the worker
has other work, and never longer than `ANSWER_DELAY_NS`. `ServerNode` handles the messages themselves.
"""

from __future__ import annotations

from palm.core.effect import Effect, Send, SendControl
from palm.core.message import Batch, Control, Instance, Peer, Ping, Pong, Pull
from palm.core.parallel.credit import Credit
from palm.core.peers.links import HEARTBEAT_INTERVAL_NS, Links

MS = 1_000_000

ANSWER_DELAY_NS = 15_000_000
"""How long (ns) an answer may wait for others while there is other work."""


class LeaderLink:
    """`credit` is how many messages this worker wants."""

    def __init__(self, credit: Credit, *, cluster: str, server: str) -> None:
        self.credit = credit
        self.leader: Instance | None = None
        """The record of the leader; None while none is known."""
        self.left_silent = ""
        """The previous leader, if it had fallen silent; otherwise ""."""
        self.leaving = False
        """The worker drains, and asks for nothing more."""
        self._able = True
        """Its functions can run."""
        self.runs = 0
        """Messages that the worker has and has not finished."""
        self._links = Links(cluster=cluster, name=server)
        self._said = 0
        """The credit that the leader was last told."""
        self._in_touch_until = 0
        """Until then, this worker considers the registry reachable."""
        self._answers: list[Batch] = []
        """Answers that wait to be sent together."""
        self._count = 0
        """The number of messages in `_answers`."""
        self._send_at: int | None = None
        """When `_answers` must be sent; None while there are none."""
        self._pinged: tuple[int, int] | None = None
        """The number and time of the last ping."""

    @property
    def deadline(self) -> int | None:
        beat = self._links.deadline
        return beat if beat is None or self._send_at is None else min(beat, self._send_at)

    def __contains__(self, peer: Peer) -> bool:
        return peer in self._links

    @property
    def unheard(self) -> str:
        """The leader if it has fallen silent; otherwise ""."""
        link = None if self.leader is None else self._links.get(self.leader.peer)
        return link.instance.peer if link is not None and link.suspected else ""

    def hears_leader(self, now: int) -> bool:
        """Whether the leader answered one of the last two pings."""
        link = None if self.leader is None else self._links.get(self.leader.peer)
        return link is not None and now - link.heard_at <= 2 * HEARTBEAT_INTERVAL_NS

    # -- the leader ---------------------------------------------------------------------------------------------------

    def work_for(self, leader: Instance | None, now: int) -> list[Effect]:
        """Work for this leader from now on, or for none. Answers for the previous leader are dropped."""
        before = self.leader
        if before is not None:
            self.left_silent = self.unheard
        self.leader = leader
        if leader is not None and before is not None and (leader.peer, leader.term) == (before.peer, before.term):
            return self._links.add(leader, now)  # it may listen elsewhere by now
        effects: list[Effect] = []
        if before is not None and (leader is None or leader.peer != before.peer):
            effects += self._links.remove(before.peer, before.server)
        self._answers, self._count, self._send_at = [], 0, None
        if leader is not None:
            effects += self._links.add(leader, now)
            effects += self._pull(now)
        return effects

    def heard(self, peer: Peer, control: Control | None, now: int) -> list[Effect]:
        """The leader sent something."""
        self._links.heard(peer, now)
        if isinstance(control, Pong) and self._pinged is not None and control.number == self._pinged[0]:
            self.credit.took(now - self._pinged[1])
        return [] if control is None else self._links.told(peer, control)

    def leave(self, now: int) -> list[Effect]:
        """Ask for nothing more."""
        self.leaving = True
        return self._pull(now)

    def is_able(self, able: bool, now: int) -> list[Effect]:
        """Whether the worker can run anything. If not, its leader gives all that it has to others."""
        self._able = able
        return self._pull(now)

    def ask(self, now: int) -> list[Effect]:
        """Tell the leader the wanted credit if it changed."""
        return [] if self._said == self._wanted else self._pull(now)

    def in_touch(self, until: int) -> None:
        """The registry is reachable until then. The next `Pull` tells the leader."""
        self._in_touch_until = until

    @property
    def _wanted(self) -> int:
        return self.credit.size if self._able and not self.leaving else 0

    def _pull(self, now: int) -> list[Effect]:
        if self.leader is None:
            return []
        self._said = self._wanted
        in_touch_ms = max(0, self._in_touch_until - now) // MS
        pull = Pull(self.leader.term, self._said, self.runs + self._count, in_touch_ms, not self._able)
        return [SendControl(self.leader.peer, pull)]

    # -- answers ------------------------------------------------------------------------------------------------------

    def answer(self, batch: Batch, now: int) -> None:
        self._answers.append(batch)
        self._count += len(batch)
        if self._send_at is None:
            self._send_at = now + ANSWER_DELAY_NS

    def send_answers(self, now: int, *, idle: bool) -> list[Effect]:
        """Send the answers if there are many, if they are old, or if nothing else is to be done."""
        if self.leader is None or self._send_at is None:
            return []
        if not (idle or now >= self._send_at or 2 * self._count >= self.credit.size):
            return []
        answers, self._answers, self._count, self._send_at = self._answers, [], 0, None
        return [*self.ask(now), *(Send(self.leader.peer, batch) for batch in answers)]

    def tick(self, now: int) -> list[Effect]:
        effects = self._links.tick(now)
        if not effects:
            return []
        for effect in effects:
            if isinstance(effect, SendControl) and isinstance(effect.control, Ping):
                self._pinged = (effect.control.number, now)
        # Said again with each beat: a word may have been lost with a link.
        return effects + self._pull(now)
