"""`GET /metrics`: the cluster's metrics in Prometheus' text format. docs/monitoring.md describes each metric."""

from __future__ import annotations

from collections import Counter
from typing import Iterable, Iterator, Mapping

from palm.core.message import FunctionCounts
from palm.gateway.journal_watch import JournalView
from palm.gateway.redaction import redact
from palm.runtime.client.cluster_totals import ClusterTotals
from palm.runtime.client.observer import Observation
from palm.runtime.client.route_text import stages_in
from palm.runtime.client.survey import BROKEN_STATES, HEALTHY_STATES
from palm.runtime.release import release_of
from palm.tasks.counts import Backlog
from palm.tasks.names import is_dotted_name
from palm.wire.client_record import RouteCounts

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

BUCKET_BITS = range(17, 37)
"""For each n in this range, the latency histogram has a bucket whose bound is 2**n nanoseconds (131 µs to 69 s). These
bounds match the buckets in which server instances record latencies.
"""

ROUTE_METRICS = {
    "succeeded": ("palm_messages_delivered_total", "Messages whose result reached their caller"),
    "failed": ("palm_messages_errored_total", "Messages whose caller got an error instead of a result"),
    "expired": ("palm_messages_expired_total", "Messages whose deadline passed, and calls that timed out"),
    "rejected": ("palm_messages_rejected_total", "Expired messages that were rejected at once as overloaded"),
    "dead_lettered": ("palm_messages_dead_lettered_total", "Messages that became dead letters"),
    "cancelled": ("palm_messages_cancelled_total", "Messages that their caller stopped waiting for"),
    "redelivered": ("palm_messages_redelivered_total", "Times that a client sent a message again"),
    "with_affinity": ("palm_affinity_calls_total", "Calls and streams that had an affinity key"),
    "at_first_choice": ("palm_affinity_first_choice_total", "Those that ended at the first choice of their key"),
}
"""The metric name and help text for each field of `RouteCounts`."""

STAGE_METRICS = {
    "watermark": ("palm_stream_watermark_seconds", "Event time up to which windows have closed and timers have fired"),
    "delay_s": ("palm_stream_watermark_delay_seconds", "How far the watermark is behind the clock"),
    "waiting": ("palm_stream_waiting_events", "Events that a timed stage holds until the watermark passes them"),
    "late": ("palm_stream_late_events", "Late events that have not been replayed"),
    "is_pending": ("palm_stream_pending", "Whether any window, event or timer waits for the watermark"),
}
"""The metric name and help text for fields of `StageStatus`."""

Samples = Iterable[tuple[str, float]]
"""The samples of one metric. Each sample is a pair of a label string (formatted by `_labels`) and a value."""


def exposition(observation: Observation, totals: ClusterTotals, journal: JournalView = JournalView()) -> str:
    """Return the metrics in Prometheus' text format. The caller must already have called `totals.record(observation)`.

    Every series is reported for every known server, function and route, even if its value is zero. Zero values are
    reported for two reasons. Prometheus cannot compare a missing series with an alert threshold, and Prometheus does
    not count a new series' first value as an increase.
    """
    lines = [
        *_registry_metrics(observation),
        *_server_metrics(observation, totals),
        *_function_metrics(totals),
        *_route_metrics(observation, totals),
        *_task_metrics(journal, totals),
        *_stream_metrics(journal),
    ]
    return "".join(f"{line}\n" for line in lines)


def _registry_metrics(observation: Observation) -> Iterator[str]:
    is_up = not observation.registry_error
    yield from _family("palm_registry_up", "gauge", "Whether the gateway can read the registry", [("", int(is_up))])
    if (usage := observation.registry_usage) is not None:
        yield from _family("palm_registry_size_bytes", "gauge", "Size of etcd's database", [("", usage.size_bytes)])
        yield from _family(
            "palm_registry_quota_bytes", "gauge", "Quota of etcd's database, or 0 if unknown", [("", usage.quota_bytes)]
        )


def _server_metrics(observation: Observation, totals: ClusterTotals) -> Iterator[str]:
    servers = {server: _labels(server=server) for server in totals.server_names}
    states = Counter((status.instance.server, status.state) for status in observation.instances)
    instances = [
        (_labels(server=server, state=state), states[server, state])
        for server in servers
        for state in (*HEALTHY_STATES, *BROKEN_STATES)
    ]
    yield from _family("palm_instances", "gauge", "Instances by state, as in palm ps", instances)
    releases = Counter((status.instance.server, release_of(status.instance)) for status in observation.instances)
    by_release = [
        (_labels(server=server, release=release), releases[server, release])
        for server, release in sorted(totals.releases)
    ]
    yield from _family("palm_release_instances", "gauge", "Instances by their release of PALM", by_release)
    unable = Counter({(server, ""): 0 for server in servers})
    unable.update(
        (status.instance.server, status.task_problem) for status in observation.instances if status.task_problem
    )
    causes = [
        (_labels(server=server, cause=redact(cause, "cause")), count) for (server, cause), count in unable.items()
    ]
    yield from _family("palm_task_workers_failing", "gauge", "Instances that cannot claim tasks, by cause", causes)
    backlog = observation.backlog()
    memory: Counter[str] = Counter()
    for status in observation.instances:
        memory[status.instance.server] += (status.report and status.report.memory_bytes) or 0
    for name, kind, help_text, value_of in (
        ("palm_backlog_messages", "gauge", "Messages that wait for the server", lambda server: backlog.get(server, 0)),
        (
            "palm_messages_returned_total",
            "counter",
            "Times that an instance handed a message back to its sender",
            lambda server: totals.of_server(server).returned,
        ),
        (
            "palm_cpu_seconds_total",
            "counter",
            "CPU time of the instances and their child processes",
            lambda server: totals.of_server(server).cpu_ms / 1e3,
        ),
        (
            "palm_memory_bytes",
            "gauge",
            "Resident memory of the instances and their child processes",
            memory.__getitem__,
        ),
    ):
        yield from _family(name, kind, help_text, ((labels, value_of(server)) for server, labels in servers.items()))


def _function_metrics(totals: ClusterTotals) -> Iterator[str]:
    functions = sorted(totals.activity.by_function.items())
    counts = {_labels(server=server, function=name): stats for (server, name), stats in functions}
    for name, kind, help_text, field in (
        ("palm_messages_total", "counter", "Messages that have ended at the function", "ended"),
        ("palm_messages_failed_total", "counter", "Messages that raised, timed out or killed their process", "failed"),
        (
            "palm_application_errors_total",
            "counter",
            "Messages answered with an application error",
            "application_errors",
        ),
        ("palm_messages_in_flight", "gauge", "Messages that wait or run in the instances", "in_flight"),
    ):
        yield from _family(name, kind, help_text, ((labels, getattr(stats, field)) for labels, stats in counts.items()))
    retries = [(_labels(server=key[0], function=key[1]), totals.retries_of(key)) for key, _ in functions]
    yield from _family("palm_messages_retried_total", "counter", "Errors after which the function was retried", retries)
    queued = ((labels, (stats.took_us - stats.ran_us) / 1e6) for labels, stats in counts.items())
    yield from _family("palm_queue_seconds_total", "counter", "Time that messages waited in the instances", queued)
    ran = ((labels, stats.ran_us / 1e6) for labels, stats in counts.items())
    yield from _family("palm_function_seconds_total", "counter", "Time that messages spent in the function", ran)
    yield from _histogram(counts)


def _histogram(functions: Mapping[str, FunctionCounts]) -> Iterator[str]:
    yield from _family("palm_message_seconds", "histogram", "Queue time plus function time of each message", ())
    for labels, counts in functions.items():
        for bits in BUCKET_BITS:
            within = sum(counts.by_length[: bits + 1])
            yield f'palm_message_seconds_bucket{{{labels},le="{(1 << bits) / 1e9}"}} {within}'
        total = sum(counts.by_length)
        yield f'palm_message_seconds_bucket{{{labels},le="+Inf"}} {total}'
        yield f"palm_message_seconds_sum{{{labels}}} {counts.took_us / 1e6}"
        yield f"palm_message_seconds_count{{{labels}}} {total}"


def _route_metrics(observation: Observation, totals: ClusterTotals) -> Iterator[str]:
    functions = [key for key in totals.activity.by_function if key[1] and not is_dotted_name(key[1])]
    routes = {f"{server}.{name}": RouteCounts() for server, name in functions} | totals.routes()
    counts = {_route_labels(route): routes[route] for route in sorted(routes)}
    for field, (name, help_text) in ROUTE_METRICS.items():
        yield from _family(
            name, "counter", help_text, ((labels, getattr(stats, field)) for labels, stats in counts.items())
        )
    stalled_s = dict.fromkeys(counts, 0)
    for running in observation.jobs():
        labels = _route_labels(running.job.route)
        stalled_s[labels] = max(stalled_s.get(labels, 0), running.job.still_s if running.job.needs_servers else 0)
    help_text = "Longest time for which a job has waited for its servers without any message ending"
    yield from _family("palm_job_stalled_seconds", "gauge", help_text, stalled_s.items())


def _task_metrics(journal: JournalView, totals: ClusterTotals) -> Iterator[str]:
    is_up = journal.is_up
    yield from _family("palm_journal_up", "gauge", "Whether the gateway can read the journal", [("", int(is_up))])
    backlogs = {server: Backlog(server) for server in totals.server_names} | {
        backlog.server: backlog for backlog in journal.backlogs
    }
    tasks = [
        (_labels(server=backlog.server, state=state), count)
        for backlog in backlogs.values()
        for state, count in backlog.counts.items()
    ]
    yield from _family("palm_tasks", "gauge", "Background tasks in the journal, by state", tasks)
    named = [
        (_labels(server=backlog.server, task=name, state=state), count)
        for name, backlog in journal.by_name
        for state, count in backlog.counts.items()
    ]
    if named:
        yield from _family("palm_django_tasks", "gauge", "Django tasks in the journal, by dotted name and state", named)
    dispatchers = [(_labels(server=backlog.server), backlog.dispatchers) for backlog in backlogs.values()]
    yield from _family("palm_task_dispatchers", "gauge", "Processes that dispatch the server's tasks", dispatchers)
    waits = [(_labels(server=server), journal.oldest_waits_s.get(server, 0)) for server in backlogs]
    help_text = "How long the oldest task that is due and free to run has waited"
    yield from _family("palm_task_oldest_wait_seconds", "gauge", help_text, waits)
    if (times := journal.last_failures) is not None:
        failures = [(_labels(server=server), times.get(server, 0)) for server in sorted({*backlogs, *times})]
        yield from _family("palm_task_last_failure_timestamp_seconds", "gauge", "When a task last failed", failures)
    retrying = [
        (_labels(server=server), sum(retries.tasks for retries in journal.retries if retries.server == server))
        for server in backlogs
    ]
    yield from _family("palm_tasks_retrying", "gauge", "Tasks that await a retry after an error", retrying)


def _stream_metrics(journal: JournalView) -> Iterator[str]:
    """The job's name is in the label `name`, because Prometheus uses `job` for the target that it scrapes."""
    stages, owners = {}, []
    for name, (owner, own_stages) in journal.job_statuses.items():
        if owner is not None:
            owners.append((_labels(name=name, host=owner.host, pid=str(owner.pid), client=owner.client), 1))
        for stage in own_stages:
            stages[_labels(name=name, stage=stage.stage, position=str(stage.position))] = stage
    yield from _family("palm_stream_owner", "gauge", "The process that runs a stream", owners)
    for field, (metric, help_text) in STAGE_METRICS.items():
        values = {labels: getattr(stage, field) for labels, stage in stages.items()}
        known = [(labels, float(value)) for labels, value in values.items() if value is not None]
        yield from _family(metric, "gauge", help_text, known)


def _route_labels(route: str) -> str:
    """Return the Prometheus labels of a route.

    The labels include the route's first server and function, so that a query can select all metrics about one server.
    """
    server, function = next(iter(stages_in(route)), ("", ""))
    return _labels(server=server, function=function, route=route)


def _family(name: str, kind: str, help_text: str, samples: Samples) -> Iterator[str]:
    yield f"# HELP {name} {help_text}"
    yield f"# TYPE {name} {kind}"
    for labels, value in samples:
        yield f"{name}{{{labels}}} {value}" if labels else f"{name} {value}"


def _labels(**labels: str) -> str:
    escapes = str.maketrans({"\\": r"\\", '"': r"\"", "\n": r"\n"})
    return ",".join(f'{name}="{value.translate(escapes)}"' for name, value in labels.items())
