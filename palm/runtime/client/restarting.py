"""The client side of `palm restart`, which replaces a server's instances one after another.

Each instance is asked to start its own replacement. The old instance reports progress in its registry record. Once the
replacement is serving, the old instance finishes its current work and exits. That can take hours, so the restart goes
on meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from typing import NamedTuple

from palm.core.message import Instance, Leave, Peer, RestartStatus
from palm.errors import BadRequest, RegistryError
from palm.runtime.client.draining import check_is_operator, choose_instances
from palm.runtime.client.engine import ClientEngine
from palm.wire.control import encode_control

POLL_INTERVAL_NS = 100_000_000

ANSWER_TIMEOUT_NS = 15_000_000_000
"""How long an instance may take to confirm that it has received a restart request."""

EXIT_TIMEOUT_NS = 120_000_000_000
"""The time beyond the start timeout in which an instance must have stopped a replacement that has failed to start."""

EXIT_WAIT_NS = 5_000_000_000
"""The longest time that the next replacement waits for the previous worker to exit. Most exit within this time, so a
machine usually holds only one extra process.
"""

MAX_SUCCESSOR_AGE_MS = 30_000
"""The age beyond which an instance cannot be the successor of a crashed worker that is still registered. It is several
leases, to allow for clock skew.
"""

MAX_RESTARTS_PER_INSTANCE = 10
"""Ends the contest between two restarts at once, each of which takes the other's preloaded workers for outdated."""


class Restart(NamedTuple):
    """The result of restarting the instance `old`: either its replacement `new`, or an `error` message.

    It has neither if `old` was dead before the request.
    """

    old: Instance
    new: Instance | None = None
    error: str = ""


async def restart(
    engine: ClientEngine, server: str, prefix: str, start_timeout_ns: int, on_done: Callable[[Restart], None]
) -> list[Restart]:
    """Replace every instance of `server`, or only the instance whose id starts with `prefix`.

    Stops at the first instance that fails to restart. Raises BadRequest if an instance does not support restarting, and
    may also raise NoSuchServer or RegistryError. These three exceptions are only raised before any instance has been
    restarted.
    """
    check_is_operator(engine, f"restart {server}")
    registered = await engine.instances()
    chosen = [other for other in choose_instances(registered, server, prefix).values() if not other.draining]
    if not chosen:
        raise BadRequest(f"nothing to restart: {server} is draining")
    for instance in chosen:
        _check_restartable(instance)
    request = 1 + engine.host.rng("restart", engine.host.wall()).getrandbits(48)
    leave = Leave(request, max(1, start_timeout_ns // 1_000_000))
    earliest_start_ms = engine.host.wall() // 1_000_000 - MAX_SUCCESSOR_AGE_MS
    recent = [other for other in registered if other.server == server and other.started_ms >= earliest_start_ms]
    exit_wait_ns = min(EXIT_WAIT_NS, start_timeout_ns // (2 * len(chosen)))
    done: list[Restart] = []
    # The leader goes last, so that there is only one election.
    for instance in sorted(chosen, key=lambda other: (other.term, other.started_ms, other.peer)):
        excluded = {other.peer for other in chosen} | {other.new.peer for other in done if other.new is not None}
        if done:
            await wait_for_exits(engine, done[-1:], engine.host.now() + exit_wait_ns)
        result = await _restart_instance(engine, instance, leave, excluded, recent)
        if len(chosen) == 1 and result == Restart(instance):  # nothing else will be restarted in its place
            result = Restart(instance, error="it had already exited (see `palm ps`)")
        done.append(result)
        on_done(done[-1])
        if done[-1].error:
            return done
    if any(_is_preloaded(result.old) or _is_preloaded(result.new) for result in done):
        await _restart_outdated(engine, leave, done, on_done, is_canary=bool(prefix))
    return done


async def wait_for_exits(engine: ClientEngine, done: Sequence[Restart], until: int) -> list[Instance]:
    """Wait for the replaced instances to exit, but not beyond `until`, and return the server's draining instances.

    Those include any that an earlier restart has left.
    """
    remaining = [result.old for result in done if result.new is not None]
    awaited = {old.peer for old in remaining}
    while True:
        with suppress(RegistryError):
            remaining = [other for other in await engine.instances(done[0].old.server) if other.draining]
        if awaited.isdisjoint(other.peer for other in remaining) or engine.host.now() >= until:
            return remaining
        await engine.host.sleep(POLL_INTERVAL_NS)


async def _restart_outdated(
    engine: ClientEngine, leave: Leave, done: list[Restart], on_done: Callable[[Restart], None], *, is_canary: bool
) -> None:
    """Restart the workers that an old template of `--preload` has forked meanwhile, and add the results to `done`.

    Such a worker has replaced one that crashed or was recycled before it got the request.
    """
    limit = len(done) * MAX_RESTARTS_PER_INSTANCE
    while not (last := done[-1]).error:
        try:
            instances = [last.new] if is_canary else await engine.instances(last.old.server)
        except RegistryError as error:
            result = Restart(last.new or last.old, error=f"cannot check for workers with the old code: {error}")
        else:
            outdated = [other for other in instances if other is not None and _is_outdated(other, leave)]
            if not outdated:
                return
            if len(done) < limit:
                excluded = {other.peer for other in outdated}
                result = await _restart_instance(engine, outdated[0], leave, excluded, recent=outdated)
            else:
                result = Restart(
                    outdated[0], error="workers with other code keep appearing (is another restart running?)"
                )
        done.append(result)
        on_done(result)


def _is_preloaded(instance: Instance | None) -> bool:
    return instance is not None and instance.restart is not None and instance.restart.state == "preloaded"


def _is_outdated(instance: Instance, leave: Leave) -> bool:
    is_current = instance.restart == RestartStatus("preloaded", leave.restart)
    return _is_preloaded(instance) and not is_current and not instance.draining


def _check_restartable(instance: Instance) -> None:
    status = instance.restart
    if status is None or status.state == "impossible":
        reason = status.detail if status else "it was not started by `palm run`"
        raise BadRequest(
            f"{instance.server} {instance.peer} on {instance.host} cannot be restarted: {reason}; start a new instance "
            f"yourself, then run `palm drain {instance.server} --instance {instance.peer}`"
        )


async def _restart_instance(
    engine: ClientEngine, old: Instance, leave: Leave, excluded: Collection[Peer], recent: Collection[Instance]
) -> Restart:
    """Ask the instance `old` to start a replacement, and wait until that has taken over.

    `excluded` lists instances that must not be mistaken for the replacement. `recent` lists those that had just
    started when `old` was chosen.
    """
    host = engine.host
    started_at = host.now()
    until = started_at + leave.start_timeout_ms * 1_000_000 + EXIT_TIMEOUT_NS
    earlier: set[Peer] | None = None
    was_asked = False
    problem = "the registry is unavailable"
    while host.now() < until:
        engine.connect_to_all(old.server)
        with suppress(RegistryError):
            instances = {other.peer: other for other in await engine.instances(old.server)}
            if earlier is None:
                # If `old` has already exited, its replacement may be among the registered instances.
                earlier = {*excluded, *(instances if old.peer in instances else ())}
            current = instances.get(old.peer)
            new = [other for other in instances.values() if other.peer not in earlier and other.host == old.host]
            status = None if current is None else current.restart
            is_replaced = current is None or (current.draining and status is not None and status.state == "starting")
            if new and is_replaced:
                return Restart(old, max(new, key=lambda other: other.started_ms))
            if current is None:
                # A crashed worker stays registered until its lease ends, by when its successor may be long in place.
                unclaimed = [other for other in instances.values() if other.peer not in excluded]
                if not was_asked and any(_may_succeed(old, other) for other in (*recent, *unclaimed)):
                    return Restart(old)
                problem = "it has exited, and no replacement has appeared"
            elif current.draining:
                problem = "it is still draining"
            elif status is None or status.request != leave.restart:
                if host.now() - started_at > ANSWER_TIMEOUT_NS:
                    return Restart(old, error="it does not answer (see `palm ps`)")
                # Only the link tells a dead worker from one that obeys and exits between two polls.
                if host.transport.link_state(old.peer) in ("up", "moving"):
                    host.transport.send(old.peer, (encode_control(leave),))
                    was_asked = True
            elif status.state == "failed":
                return Restart(old, error=status.detail)
            else:
                problem = "its replacement is still starting"
        await host.sleep(POLL_INTERVAL_NS)
    return Restart(old, error=f"gave up after {(until - started_at) / 1e9:g} s: {problem}")


def _may_succeed(old: Instance, other: Instance) -> bool:
    return other.host == old.host and other.started_ms > old.started_ms
