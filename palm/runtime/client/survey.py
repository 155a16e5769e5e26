"""The state of every instance in the cluster. A client connects to each of them, and waits for two answers.

An instance that is registered but does not answer is shown as such.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from palm.core.message import FunctionCounts, Instance, Peer, Ping, Pong
from palm.core.peers.links import Link
from palm.runtime.client.engine import ClientEngine
from palm.wire.control import encode_control

ANSWER_TIMEOUT_NS = 2_200_000_000
"""How long to wait for instances that do not answer (ns). Two heartbeats of 0.5 s are enough for the others."""

POLL_INTERVAL_NS = 20_000_000

BUSY_US = 1_000_000
"""An instance is shown as busy if one call of its functions has run for this long."""


class InstanceStatus(NamedTuple):
    """The state of one instance. `pong`: its latest answer, or None. `rate`: messages per second between its last two
    answers, by its own clock, or None if there were less than two."""

    instance: Instance
    pong: Pong | None = None
    rate: float | None = None
    silent_s: float = 0.0
    refused: str = ""
    is_linked: bool = False
    """Its process accepts connections, even if it does not answer."""
    functions: tuple[FunctionCounts, ...] | None = None
    """The counts of each function. None: it did not answer. Empty: its release does not count."""

    @property
    def state(self) -> str:
        """One of idle, working, busy, draining, stuck, unreachable, refuses."""
        if self.refused:
            return "refuses"
        if self.pong is None:
            return "stuck" if self.is_linked else "unreachable"
        if self.pong.draining:
            return "draining"
        if self.pong.busy_us >= BUSY_US:
            return "busy"
        return "working" if self.pong.in_flight else "idle"

    @property
    def detail(self) -> str:
        """An explanation of the state, or "" if it needs none."""
        if self.state == "refuses":
            return self.refused
        if self.state == "stuck":
            return (
                f"its process is there and has said nothing for {self.silent_s:.1f} s: user code holds the GIL "
                "(a long call into C; see it with py-spy, and give that function process=True)"
            )
        if self.state == "unreachable":
            return (
                f"registered, but silent for {self.silent_s:.1f} s: stopped, dead, or not to be reached at "
                f"{self.instance.place}"
            )
        if self.state == "busy" and self.pong is not None:
            return f"in {self.pong.busy_in} for {self.pong.busy_us / 1e6:.1f} s"
        return ""

    def as_dict(self, wall_s: float) -> dict[str, Any]:
        """For JSON, at this Unix time. What only the instance itself knows is None if it does not answer."""
        instance, pong = self.instance, self.pong
        age_s = wall_s - instance.started_ms / 1e3 if pong is None else pong.uptime_us / 1e6
        return {
            "server": instance.server,
            "instance": instance.peer,
            "functions": list(instance.functions),
            "kind": instance.kind,
            "role": instance.role,
            "term": instance.term,
            "host": instance.host,
            "pid": instance.pid,
            "address": instance.place,
            "age_s": round(max(0.0, age_s), 1),
            "state": self.state,
            "detail": self.detail,
            "silent_s": round(self.silent_s, 1),
            "in_flight": None if pong is None else pong.in_flight,
            "handled": None if pong is None else pong.handled,
            "failed": None if pong is None else pong.failed,
            "duplicates": None if pong is None else pong.duplicates,
            "bad_frames": None if pong is None else pong.bad_frames,
            "rate_per_s": None if self.rate is None else round(self.rate, 1),
        }


async def survey(engine: ClientEngine) -> list[InstanceStatus]:
    """Every instance, by server and age. From now on the client follows all these servers."""
    instances = await engine.instances()
    for server in {instance.server: None for instance in instances}:
        engine.directory.follow(server)
    begin = engine.host.now()
    first: dict[Peer, Pong] = {}
    ask = (encode_control(Ping(0, counts=True)),)
    while engine.host.now() - begin < ANSWER_TIMEOUT_NS:
        await engine.host.sleep(POLL_INTERVAL_NS)
        links = {link.instance.peer: link for link in engine.node.instances()}
        waiting = False
        for instance in instances:
            link = links.get(instance.peer)
            if link is not None and link.pong is not None and instance.peer not in first:
                first[instance.peer] = link.pong
                link.functions = None
                engine.host.transport.send(instance.peer, ask)
            waiting = waiting or not _is_known(link, first.get(instance.peer))
        if not waiting:
            break
    links = {link.instance.peer: link for link in engine.node.instances()}
    now = engine.host.now()
    standings = [
        _standing(instance, links.get(instance.peer), first.get(instance.peer), begin, now)._replace(
            is_linked=engine.host.transport.link_state(instance.peer) == "up"
        )
        for instance in instances
    ]
    return sorted(standings, key=lambda each: (each.instance.server, each.instance.started_ms, each.instance.peer))


def _is_known(link: Link | None, first: Pong | None) -> bool:
    if link is None:
        return False
    heard_twice = first is not None and link.pong is not None and link.pong.number != first.number
    return heard_twice and link.functions is not None or link.refused is not None


def _standing(instance: Instance, link: Link | None, first: Pong | None, begin: int, now: int) -> InstanceStatus:
    if link is None:
        return InstanceStatus(instance, silent_s=(now - begin) / 1e9)
    pong, rate = link.pong, None
    if first is not None and pong is not None and pong.uptime_us > first.uptime_us:
        rate = (pong.handled - first.handled) / ((pong.uptime_us - first.uptime_us) / 1e6)
    return InstanceStatus(
        instance,
        # What it said before it fell silent is no answer to how it stands.
        None if link.suspected else pong,
        rate,
        (now - link.heard_at) / 1e9,
        "" if link.refused is None else link.refused.text,
        functions=link.functions,
    )
