"""Skips the stretches of a simulation in which the cluster does nothing but exchange heartbeats.

Three days of heartbeats would cost minutes of CPU time. So once nothing has happened for a while, the simulation jumps
to shortly before the next thing that can happen: a timer of the user's code or of a fault, a task that falls due, or
the end of the test's wait. Every clock that users can read makes the jump. The clocks of PALM's protocol and the
registry's leases leave it out, so that no process takes its peers for dead. Failure detection therefore does not
advance during a skip, and must be complete before it.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from itertools import takewhile
from math import inf
from typing import NamedTuple

from palm.errors import JournalError
from palm.sim.cluster import Cluster
from palm.sim.history import EntryKind
from palm.sim.host import HostTimer
from palm.sim.kernel import FOREVER, NANOSECONDS
from palm.sim.timeline.model import Timeline
from palm.sim.user_code.system.import_time import EPOCH_NS
from palm.tasks.roster import HEARTBEAT_INTERVAL_S
from palm.tasks.states import IS_FINISHED

QUIET_NS = 30 * NANOSECONDS
"""How long nothing must have happened before a skip."""
MARGIN_NS = 10 * NANOSECONDS
"""How long before the next event a skip ends, so that dispatchers and stores have caught up by then."""
MIN_SKIP_NS = 300 * NANOSECONDS
"""Shorter waits are simulated in full, which is cheap."""
TAKEOVER_NS = 5 * NANOSECONDS
"""How long the cluster needs to recover once a lost instance's lease has expired."""

_DISTURBANCES = {EntryKind.CRASHED, EntryKind.STOPPED, EntryKind.RESUMED, EntryKind.DEPOSED}

_NEXT_TIMES = (
    f"SELECT MIN(CASE state WHEN 'scheduled' THEN due_at ELSE 0 END) FROM palm_tasks WHERE NOT {IS_FINISHED}",
    f"SELECT MIN(start_by) FROM palm_tasks WHERE NOT {IS_FINISHED}",
    "SELECT MIN(next_at) FROM palm_schedules",
)


class Pace(NamedTuple):
    """When to skip.

    Attributes:
        quiet_ns: How long nothing must have happened before a skip.
        min_skip_ns: The shortest skip.
        margin_ns: How long before the next timer a skip ends.
        task_margin_ns: How long before the next task or schedule it ends.
    """

    quiet_ns: int
    min_skip_ns: int = MIN_SKIP_NS
    margin_ns: int = MARGIN_NS
    task_margin_ns: int = MARGIN_NS


BRISK = Pace(
    quiet_ns=NANOSECONDS // 2,
    min_skip_ns=NANOSECONDS,
    margin_ns=NANOSECONDS // 2,
    task_margin_ns=round((HEARTBEAT_INTERVAL_S + 0.5) * NANOSECONDS),  # a dispatcher notices a skip at its heartbeat
)
"""The pace for waits after which only the user's data is judged. Other tests may wait for the protocol's slow timers,
such as those that close idle connections, publish metrics, or forget killed clients.
"""


class IdleTime:
    """Runs one simulation, and skips its idle time. The default pace is `BRISK` if a model judges the `timeline`.

    Attributes:
        skipped_ns: The total time that has been skipped.
        quiet_ns: How long nothing must have happened before a skip.
        routine: The periodic callbacks, other than those of PALM's protocol, that do not prevent a skip. A
            `partial` counts as its function.
    """

    def __init__(self, cluster: Cluster, timeline: Timeline | None = None) -> None:
        self.skipped_ns = 0
        self.quiet_ns = QUIET_NS
        self.routine: list[Callable[..., None]] = [cluster.world.registry.on_tick]
        self._cluster = cluster
        self._kernel = cluster.world.kernel
        self._timeline = timeline
        self._activity = 0, 0
        self._quiet_since_ns = 0

    def run(
        self,
        until_ns: int,
        is_done: Callable[[], bool] | None = None,
        pace: Pace | None = None,
        prevents_skip: Callable[[], object] = bool,
    ) -> bool:
        """Run the simulation until the given time, or until `is_done` returns True. Returns whether it did."""
        kernel, pace = self._kernel, pace or self._default_pace()
        while True:
            end_ns = min(until_ns, kernel.now + pace.quiet_ns)
            if is_done is None:
                kernel.run(end_ns)
            elif kernel.run_until(is_done, end_ns):
                return True
            if end_ns == until_ns:
                return False
            self.skip(until_ns, is_done or bool, pace, prevents_skip)

    def skip(
        self,
        until_ns: int,
        is_done: Callable[[], bool] = bool,
        pace: Pace | None = None,
        prevents_skip: Callable[[], object] = bool,
    ) -> None:
        """Jump ahead if the cluster has been idle, but not beyond `until_ns`, nor once `is_done` returns True. Call
        this method regularly.
        """
        kernel, pace = self._kernel, pace or self._default_pace()

        def is_calm() -> bool:
            return not prevents_skip() and self._has_been_quiet(pace) and not self._is_recovering()

        if not is_calm() or until_ns - kernel.now < pace.min_skip_ns:
            return
        # A heartbeat may be in flight, or a dispatcher in the middle of a poll.
        end_ns = kernel.now + NANOSECONDS
        while (timer_ns := self.next_timer_ns()) <= end_ns:
            if kernel.run_until(is_done, timer_ns):
                return
        if min(until_ns, timer_ns) - pace.margin_ns - kernel.now >= pace.min_skip_ns and not self._has_work():
            before_task_ns = self._next_task_ns() - pace.task_margin_ns  # it is costly, and may let time pass
            duration = min(before_task_ns, min(until_ns, self.next_timer_ns()) - pace.margin_ns) - kernel.now
            if duration >= pace.min_skip_ns and is_calm() and not is_done():
                self._jump(duration)
        self._quiet_since_ns = kernel.now

    def _default_pace(self) -> Pace:
        return BRISK if self._timeline is not None and self._timeline.has_model else Pace(self.quiet_ns)

    def _is_recovering(self) -> bool:
        """Return whether a process or the network has had a fault so recently that its effects may yet spread."""
        cluster = self._cluster
        since_ns = self._kernel.now - cluster.ttl_s * NANOSECONDS - TAKEOVER_NS
        if (changed_ns := cluster.world.fabric.changed_at) is not None and changed_ns > since_ns:
            return True
        recent = takewhile(lambda entry: entry.at > since_ns, reversed(cluster.recorder.entries))
        return any(entry.kind in _DISTURBANCES for entry in recent)

    def _has_been_quiet(self, pace: Pace) -> bool:
        activity = 0 if self._timeline is None else len(self._timeline.steps), len(self._cluster.recorder.entries)
        if activity != self._activity:
            self._activity, self._quiet_since_ns = activity, self._kernel.now
        return self._kernel.now - self._quiet_since_ns >= pace.quiet_ns

    def next_timer_ns(self, ignored: object = None) -> int:
        """Return the time of the next event, except the protocol's routine and an `ignored` process's timers."""
        pending = self._kernel.pending()
        return min((when for when, call in pending if not self._is_routine(call, ignored)), default=FOREVER)

    def _is_routine(self, call: object, ignored: object) -> bool:
        owner = getattr(call, "__self__", None)
        if isinstance(owner, HostTimer):
            return owner.is_routine or owner._host is ignored
        return getattr(call, "func", call) in self.routine

    def _next_task_ns(self) -> int:
        try:
            with closing(self._cluster.world.journal.at()) as journal, journal.transaction(read_only=True) as tx:
                times = [time_s for sql in _NEXT_TIMES for (time_s,) in tx.execute(sql) if time_s is not None]
        except JournalError:
            return 0
        return round(min(FOREVER, min(times, default=inf) * NANOSECONDS - EPOCH_NS))

    def _has_work(self) -> bool:
        """Return whether anything is waiting on the protocol's clocks, such as a message or a rate limit."""
        cluster = self._cluster
        jobs = (job for engine in cluster.engines.values() for job in engine.node.jobs.values())
        servers = [instance.serving for instance in cluster.all_instances if instance.serving and instance.is_up]
        return (
            self._is_in_user_code()
            or cluster.world.registry.members.leader is None
            or any(job.open_messages for job in jobs)
            or any(server.node.in_flight for server in servers)
            or any(
                queue.next_call_at > server.host.now()
                for server in servers
                for queue in server.scheduler._run_queues.values()
            )
        )

    def _is_in_user_code(self) -> bool:
        if self._timeline is not None:
            return bool(self._timeline.running)
        cluster = self._cluster  # the hooks for starting and stopping are not messages
        return any(each.is_up and (each.is_draining or not cluster.is_serving(each)) for each in cluster.all_instances)

    def _jump(self, duration: int) -> None:
        world = self._cluster.world
        for _, call in world.kernel.pending():
            if isinstance(timer := getattr(call, "__self__", None), HostTimer) and not timer.is_routine:
                timer.when -= duration
        world.kernel.jump(duration)
        for host in world.processes.values():
            host.clock.leave_out(duration)
        world.registry.etcd.promote(world.kernel.now)  # this renews all leases
        for instance in self._cluster.all_instances:
            if instance.serving is not None and instance.serving.store.primary is not None:
                instance.serving.store.primary.wall_offset_ns += duration  # keys expire by the wall clock
        self.skipped_ns += duration
