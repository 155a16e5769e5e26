"""The cluster-wide counters behind the metrics and the dashboard, accumulated by polling the cluster repeatedly."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from palm.core.text.names import is_name
from palm.runtime.client.activity import Activity, Function
from palm.runtime.client.counter_merger import CounterMerger, Reading
from palm.runtime.client.observer import Observation
from palm.runtime.release import release_of
from palm.wire.client_record import OTHER_ROUTES, RouteCounts

MAX_ROUTES = 1_000
"""The maximum number of routes that are counted separately. The limit is needed because callers can use any number of
different routes, and each route adds several time series to the metrics.
"""

RECENT_WINDOW_S = 300.0
SAMPLE_INTERVAL_S = 5.0

MISSING_SERVER_RETENTION_S = 3_600.0
"""How long the metrics keep listing a server that has never had an instance. The time is measured from when a message
was last waiting for that server. Such a server is eventually forgotten because its name may be a typo.
"""


class ServerTotals(NamedTuple):
    returned: int = 0
    cpu_ms: int = 0


class ClusterTotals:
    """Accumulates the cluster's counters into totals that never decrease, starting from the first poll of the cluster.

    This class also records which servers have appeared in the polls.
    """

    def __init__(self) -> None:
        self.activity = Activity()
        self.last_alive_s: dict[str, float] = {}
        """When each server last had a live instance, by server name."""
        self.releases: set[tuple[str, str]] = set()
        """Each server with each release of PALM that one of its instances has had."""
        self.now_s = 0.0
        """The time at which the cluster was last polled."""
        self._last_backlog_s: dict[str, float] = {}
        self._retries = CounterMerger[Function]()
        self._servers = CounterMerger[str]()
        self._routes = CounterMerger[str]()
        self._route_history: deque[tuple[float, dict[str, RouteCounts]]] = deque()

    def record(self, observation: Observation, now_s: float) -> None:
        self.now_s = now_s
        self.activity.record(observation.instances, now_s)
        self.last_alive_s |= {status.instance.server: now_s for status in observation.instances}
        self.releases |= {(status.instance.server, release_of(status.instance)) for status in observation.instances}
        self._last_backlog_s |= {server: now_s for server in observation.backlog() if is_name(server)}
        self._last_backlog_s = {
            server: at_s for server, at_s in self._last_backlog_s.items() if now_s - at_s < MISSING_SERVER_RETENTION_S
        }
        self._record_instances(observation, now_s)
        self._record_clients(observation, now_s)

    @property
    def server_names(self) -> list[str]:
        """The names of the servers that have had an instance, or have recently had messages waiting for them."""
        return sorted({*self.last_alive_s, *self._last_backlog_s})

    def of_server(self, server: str) -> ServerTotals:
        return ServerTotals(*self._servers.totals.get(server, ()))

    def retries_of(self, function: Function) -> int:
        return sum(self._retries.totals.get(function, ()))

    def routes(self) -> dict[str, RouteCounts]:
        """The counts of message outcomes that clients have reported, by route."""
        totals: dict[str, RouteCounts] = {}
        for index, (route, counts) in enumerate(self._routes.totals.items()):  # in the order of their first report
            label = route if index < MAX_ROUTES else OTHER_ROUTES
            totals[label] = totals.get(label, RouteCounts()).plus(RouteCounts(*counts))
        return totals

    def recent_routes(self, within_s: float = RECENT_WINDOW_S) -> dict[str, RouteCounts]:
        """Return the counts of message outcomes in about the last `within_s` seconds, by route. Routes with no outcomes
        in that time are left out.
        """
        earlier = [totals for at_s, totals in self._route_history if self.now_s - at_s >= within_s]
        baseline = earlier[-1] if earlier else {}
        recent = {
            route: RouteCounts(
                *(
                    current - previous
                    for current, previous in zip(counts, baseline.get(route, RouteCounts()), strict=True)
                )
            )
            for route, counts in self.routes().items()
        }
        return {route: counts for route, counts in recent.items() if any(counts)}

    def _record_instances(self, observation: Observation, now_s: float) -> None:
        retries: list[Reading[Function]] = []
        servers: list[Reading[str]] = []
        for status in observation.instances:
            instance, report = status.instance, status.report
            if report is None or status.pong is None:
                retries.append(Reading(instance.peer, 0.0, None))
                servers.append(Reading(instance.peer, 0.0, None))
                continue
            retried = {(instance.server, name): [details.retried] for name, details in report.functions.items()}
            totals = ServerTotals(report.returned, round((report.cpu_s or 0) * 1000))
            retries.append(Reading(instance.peer, status.uptime_s, retried))
            servers.append(Reading(instance.peer, status.uptime_s, {instance.server: totals}))
        self._retries.add(retries, now_s)
        self._servers.add(servers, now_s)

    def _record_clients(self, observation: Observation, now_s: float) -> None:
        readings = [
            Reading(client, view.record.counting_s + view.age_s, view.record.routes)
            for client, view in observation.clients.items()
            if view.record.routes
        ]
        self._routes.add(readings, now_s)
        history = self._route_history
        if not history or now_s - history[-1][0] >= SAMPLE_INTERVAL_S:
            history.append((now_s, self.routes()))
        while len(history) > 1 and now_s - history[1][0] >= RECENT_WINDOW_S:
            history.popleft()
