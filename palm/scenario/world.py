"""Parses the blocks of a scenario file that describe its environment: random seeds, time limit, hosts, servers,
registry and network links.

Each block is represented by a frozen dataclass, whose field annotations define the block's YAML syntax. In the parsed
values, times are in nanoseconds and sizes are in bytes.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Annotated, Mapping

from palm.core.kinds import process_count
from palm.errors import did_you_mean
from palm.scenario import units
from palm.scenario.cpu import CPU
from palm.scenario.distributions import DELAY
from palm.scenario.parsers import (
    BANDWIDTH,
    DURATION,
    FLAG,
    NAME,
    PROBABILITY,
    SIZE,
    FieldKey,
    Parser,
    block_of,
    exactly_one,
    integer,
    list_of,
    map_of,
    one_of,
    parse_block,
    scalar,
    schema_of,
)
from palm.scenario.service_addresses import with_declared_urls
from palm.scenario.services import ENV, SERVICES, ServiceBlock
from palm.scenario.sources import RUN, CodeRef
from palm.scenario.targets import LINK_PATTERN, LOCAL, parse_between
from palm.scenario.yaml_strict import Node, Text, node_at
from palm.sim import network
from palm.sim.draws import ZERO, Distribution
from palm.sim.processor import FREE, Costs
from palm.sim.services.postgres.addresses import Destination

# -- runs and clock ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Seeds:
    pinned: Annotated[tuple[int, ...], FieldKey("pinned", list_of(integer(0, 2**63 - 1), min_items=1))] = (1,)
    """The default seeds. pytest runs all of them, and `palm simulate` the first."""
    sweep: Annotated[int, FieldKey("sweep", integer(0, 1_000_000))] = 0
    """The number of seeds that `palm simulate --base` derives from a commit id."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunsBlock:
    seeds: Annotated[Seeds, FieldKey("seeds", block_of(Seeds, "seeds"))] = Seeds()
    worlds: Annotated[tuple[str, ...], FieldKey("worlds", list_of(one_of("a world", ["sim", "real"]), min_items=1))] = (
        "sim",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class ClockBlock:
    """The time limit of a scenario. The key `settle` reserves a fault-free period at the end of the run, in which the
    cluster can recover.
    """

    limit_ns: Annotated[int, FieldKey("limit", DURATION)]
    settle_ns: Annotated[int, FieldKey("settle", DURATION)] = 0

    @property
    def faults_until_ns(self) -> int:
        return self.limit_ns - self.settle_ns


def _check_clock(clock: ClockBlock, node: Node) -> None:
    if clock.limit_ns < 1:
        node_at(node, "limit").reject("a limit of more than 0")
    if clock.settle_ns >= clock.limit_ns:
        node_at(node, "settle").reject(f"settle to be shorter than limit ({units.format_duration(clock.limit_ns)})")


CLOCK = block_of(ClockBlock, "clock", check=_check_clock)

# -- the registry -----------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseSettings:
    ttl_ns: Annotated[int, FieldKey("ttl", DURATION)] = 5 * units.S
    renew_ns: Annotated[int, FieldKey("renew", DURATION)] = 1500 * units.MS


def _check_lease(lease: LeaseSettings, node: Node) -> None:
    if lease.ttl_ns < units.S or lease.ttl_ns % units.S:
        node_at(node, "ttl").reject("whole seconds, at least 1s (etcd counts leases in seconds)")
    if not 0 < lease.renew_ns < lease.ttl_ns:
        node_at(node, "renew").reject(
            f"renew to be more than 0 and shorter than ttl ({units.format_duration(lease.ttl_ns)})"
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchSettings:
    progress_ns: Annotated[int | None, FieldKey("progress", DURATION)] = None
    """The interval at which etcd sends progress notifications on an idle watch. The default is None (no notifications),
    because PALM does not ask etcd for periodic progress notifications.
    """
    progress_overtakes: Annotated[bool, FieldKey("overtakes", FLAG)] = False
    """Whether etcd's reply to a watch progress request may arrive before earlier watch events, as it can in etcd before
    3.4.25 and 3.5.8.
    """


def _read_members(node: Node) -> int:
    members = integer(1, 9).read(node)
    if members % 2 == 0:
        node.reject("an odd number of members", " (an even number adds no fault tolerance)")
    return members


_MEMBERS = Parser("an odd number of members", _read_members, lambda: {"enum": [1, 3, 5, 7, 9]})


def _check_watch(watch: WatchSettings, node: Node) -> None:
    if watch.progress_ns is not None and watch.progress_ns < 10 * units.MS:
        node_at(node, "progress").reject("at least 10ms")


@dataclass(frozen=True, slots=True, kw_only=True)
class AuthSettings:
    """Makes the registry require a user name and password. Every process is given valid credentials."""

    token_ns: Annotated[int, FieldKey("token", DURATION)] = 300 * units.S
    """How long an etcd authentication token stays valid while it is not being used."""


def _check_auth(auth: AuthSettings, node: Node) -> None:
    if auth.token_ns < units.S:
        node_at(node, "token").reject("at least 1s")


@dataclass(frozen=True, slots=True, kw_only=True)
class RegistryBlock:
    members: Annotated[int, FieldKey("members", _MEMBERS)] = 1
    lease: Annotated[LeaseSettings, FieldKey("lease", block_of(LeaseSettings, "lease", check=_check_lease))] = (
        LeaseSettings()
    )
    watch: Annotated[WatchSettings, FieldKey("watch", block_of(WatchSettings, "watch", check=_check_watch))] = (
        WatchSettings()
    )
    auth: Annotated[AuthSettings | None, FieldKey("auth", block_of(AuthSettings, "auth", check=_check_auth))] = None
    """The registry's authentication settings, or None to disable authentication."""
    history: Annotated[int | None, FieldKey("history", integer(1, 10**9))] = None
    """The number of revisions that etcd keeps before it compacts older ones, or None to keep all revisions."""


# -- hosts and servers ------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class HostBlock:
    zone: Annotated[str | None, FieldKey("zone", NAME)] = None
    """The name of the zone (a group of hosts) that this host belongs to, if any."""
    cores: Annotated[int | None, FieldKey("cores", integer(1, 4096))] = None
    """The number of processes that can use the CPU at once, or None for no limit. The CPU time that each process needs
    is set by the `cpu` key of its server or client.
    """


def _read_host(node: Node) -> HostBlock:
    """Parse the settings of one host. The settings are either empty or a YAML mapping such as `{zone: a}`."""
    if isinstance(node, Text) and node.kind == "null":
        return HostBlock()
    return parse_block(node, HostBlock, description="host")


_HOST = Parser(
    "host settings such as {zone: a}", _read_host, lambda: {**schema_of(HostBlock), "type": ["object", "null"]}
)


OPTIONS = ("max_in_flight", "max_payload_bytes")
"""The names of the server settings that a scenario may change."""
_OPTION = integer(1, 10**12)


def _read_options(node: Node) -> Mapping[str, int]:
    options = map_of(_OPTION).read(node)
    for name in options:
        if name not in OPTIONS:
            hint = did_you_mean(name, OPTIONS) or f"; choose from {', '.join(OPTIONS)}"
            node_at(node, name).position.reject(f"a server has no option {name!r:.80}{hint}")
    return options


_OPTIONS = Parser(
    "a mapping of options",
    _read_options,
    lambda: {"type": "object", "properties": dict.fromkeys(OPTIONS, _OPTION.schema()), "additionalProperties": False},
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerBlock:
    run: Annotated[CodeRef, FieldKey("run", RUN)]
    host: Annotated[str | None, FieldKey("host", NAME)] = None
    hosts: Annotated[tuple[str, ...], FieldKey("hosts", list_of(NAME, min_items=1))] = ()
    instances: Annotated[int | None, FieldKey("instances", integer(1, 100_000))] = None
    """The total number of instances of the server. By default there is one instance per host, unless `workers` sets the
    number per host.
    """
    workers: Annotated[int | None, FieldKey("workers", integer(1, 1_024))] = None
    """The number of worker processes per host, as in `palm run --workers`. A parallel server with several workers gets
    one extra process on each host. The extra process is needed because the process that is elected leader only
    dispatches messages and does not act as a worker.
    """
    functions: Annotated[tuple[str, ...], FieldKey("functions", list_of(NAME, min_items=1))] = ()
    """The names of the methods that clients may call. The default is the list that the server's source file passes to
    `run_server`.
    """
    memory: Annotated[str, FieldKey("memory", one_of("a kind of memory", ["volatile", "durable", "only"]))] = "volatile"
    """The store's persistence: the default, that of `palm run --db`, or that of `palm run --memory-only`."""
    service: Annotated[Distribution, FieldKey("service", DELAY)] = ZERO
    """The simulated time that the server takes to handle each message. Computation in user code takes no simulated time
    by itself. Any time that user code spends sleeping or calling other servers counts towards the handling time.
    """
    cpu: Annotated[Costs, FieldKey("cpu", CPU)] = FREE
    """The simulated CPU time that the server uses, which is zero by default."""
    port: Annotated[int | None, FieldKey("port", integer(1, 65_000))] = None
    """The port on which the server's first instance listens, even after a restart. The server's other instances listen
    on the following ports: the given port plus 1, plus 2, and so on. If no port is given, each process gets a new port
    when it starts.
    """
    start_ns: Annotated[int, FieldKey("start", DURATION)] = 0
    """The time at which the server's processes start."""
    options: Annotated[Mapping[str, int], FieldKey("options", _OPTIONS)] = field(
        default_factory=lambda: MappingProxyType({})
    )
    """Overrides for the server's limits, such as `max_in_flight`."""
    line: int = 0

    @property
    def machines(self) -> tuple[str, ...]:
        """The host of each instance. Instances are assigned to hosts round-robin."""
        hosts = (self.host,) if self.host is not None else self.hosts
        per_host = 1 if self.workers is None else process_count(self.workers, parallel=bool(self.run.parallel))
        return tuple(hosts[index % len(hosts)] for index in range(self.instances or len(hosts) * per_host))

    @property
    def served(self) -> tuple[str, ...] | None:
        """The functions that the server offers, or None if they cannot be known without running its source file."""
        return self.functions or self.run.served


def _check_server(server: ServerBlock, node: Node) -> None:
    if (server.host is None) == (not server.hosts):
        node.position.reject("a server needs the key 'host' or the key 'hosts', and not both")
    if server.run.methods is not None:
        for index, name in enumerate(server.functions):
            if name not in server.run.methods:
                available = f"; it has {', '.join(server.run.methods)}" if server.run.methods else "; it has none"
                hint = did_you_mean(name, server.run.methods) or available
                node_at(node, "functions", index).reject(f"a function of {server.run.class_name}", hint)
    if server.workers is not None:
        if server.instances is not None:
            node_at(node, "workers").position.reject(
                "a server can have 'instances' (in total) or 'workers' (per host), but not both"
            )
        if server.run.parallel is None:
            node_at(node, "workers").reject(
                "instances instead of workers",
                f" (cannot tell whether {server.run.class_name} is a parallel server, which needs an extra leader "
                "process, because one of its base classes is defined in another file)",
            )


_SERVER = block_of(ServerBlock, "server", check=_check_server, rules=exactly_one("host", "hosts"))


@dataclass(frozen=True, slots=True, kw_only=True)
class WorldBlock:
    hosts: Annotated[Mapping[str, HostBlock], FieldKey("hosts", map_of(_HOST, min_items=1))]
    servers: Annotated[
        Mapping[str, ServerBlock],
        FieldKey("servers", map_of(_SERVER, min_items=1)),
    ]
    registry: Annotated[RegistryBlock, FieldKey("registry", block_of(RegistryBlock, "registry"))] = RegistryBlock()
    members_only: Annotated[bool, FieldKey("members_only", FLAG)] = False
    """Whether instances start as they do on a network address, and so admit only members."""
    services: Annotated[Mapping[str, ServiceBlock], FieldKey("services", SERVICES)] = field(
        default_factory=lambda: MappingProxyType({})
    )
    env: Annotated[Mapping[str, str], FieldKey("env", ENV)] = field(default_factory=lambda: MappingProxyType({}))
    """The environment variables to set while the scenario runs. The placeholder `{folder}` in a value is replaced by
    the path of a new temporary directory, and `{NAME.host}` and `{NAME.port}` by the address of the service NAME.
    """

    def __post_init__(self) -> None:
        object.__setattr__(self, "env", with_declared_urls(self.env, self.services))

    @property
    def database(self) -> Destination | None:
        """The PostgreSQL database that `services` declares, if any."""
        return next(filter(None, (service.database for service in self.services.values())), None)

    @property
    def zones(self) -> dict[str, str]:
        """The zone of each host, or "" for a host without one."""
        return {name: host.zone or "" for name, host in self.hosts.items()}


# -- links ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Loss:
    probability: Annotated[float, FieldKey("chance", PROBABILITY)] = 0.0
    burst: Annotated[int, FieldKey("burst", integer(1, 10**6))] = 1


def _read_loss(node: Node) -> Loss:
    """Parse a loss rate such as `1%` or `{chance: 1%, burst: 3}`."""
    return (
        Loss(probability=PROBABILITY.read(node))
        if isinstance(node, Text)
        else parse_block(node, Loss, description="loss")
    )


_LOSS = Parser(
    "a probability, or a mapping with the keys chance and burst",
    _read_loss,
    lambda: {"anyOf": [dict(PROBABILITY.schema()), dict(schema_of(Loss))]},
)
_BETWEEN = scalar(
    "a link such as one -> two or zone:a <-> registry, or the word local",
    parse_between,
    pattern=f"^local$|{LINK_PATTERN}",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkBlock:
    """The latency, loss and bandwidth of the network links that the key `between` selects. If several entries in a
    scenario's `links` list select the same link, only the last one applies.
    """

    between: Annotated[network.Ends, FieldKey("between", _BETWEEN)]
    delay: Annotated[Distribution, FieldKey("delay", DELAY)] = network.Link().delay
    loss: Annotated[Loss, FieldKey("loss", _LOSS)] = Loss()
    duplicate_probability: Annotated[float, FieldKey("twice", PROBABILITY)] = 0.0
    shuffle_probability: Annotated[float, FieldKey("shuffle", PROBABILITY)] = 0.0
    rate: Annotated[int | None, FieldKey("rate", BANDWIDTH)] = None
    """The bandwidth in bytes per second, or None for no limit."""
    queue: Annotated[int | None, FieldKey("queue", SIZE)] = None
    """The number of bytes that can be queued on a bandwidth-limited link, or None for no limit. Frames that do not fit
    in the queue are dropped.
    """

    def to_link(self) -> network.Link:
        return network.Link(
            self.delay,
            self.loss.probability,
            self.loss.burst,
            self.duplicate_probability,
            self.shuffle_probability,
            self.rate,
            self.queue,
        )


def _check_link(link: LinkBlock, node: Node) -> None:
    if link.between == LOCAL and link.to_link() != network.Link(link.delay):
        node_at(node, "between").position.reject("a local link accepts only a delay: traffic within a host is reliable")
    if link.queue is not None and link.rate is None:
        node_at(node, "queue").position.reject("a queue only fills on a link with a rate: give the link a rate too")


LINKS = list_of(block_of(LinkBlock, "link", check=_check_link))
