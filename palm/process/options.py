"""The options of one server process, as they come from the command line."""

from __future__ import annotations

from dataclasses import dataclass, field

from palm.core.text.names import check_name
from palm.net.etcd.settings import EtcdSettings
from palm.process.endpoints import DEFAULT_ENDPOINT
from palm.process.launch import Launch
from palm.process.program import Program

EXIT_USAGE_ERROR = 2
"""The exit code for errors that a restart would not fix, such as an invalid server class, server name or command
line.
"""


DEFAULT_DRAIN_S = 30.0


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerOptions:
    """The command-line options of a server process, apart from the server class. If `etcd` is empty, the process uses a
    local etcd or the development registry.
    """

    name: str
    program: Program = Program()
    """The program that defines the server class. Child processes run that program again."""
    functions: tuple[str, ...] = ()
    etcd: tuple[str, ...] = ()
    namespace: str = "palm"
    ip: str = ""
    port: int = 0
    advertise: str = ""
    db: str = ""
    saves_store_in: str | None = None
    """The working directory in whose `.palm` folder the last instance saves the store, or None for memory only."""
    journal: str = field(default="", repr=False)
    """The URL of the database (journal) from which this process reads background tasks to dispatch, or "" to dispatch
    no tasks.
    """
    user: str = ""
    password: str = field(default="", repr=False)
    ca: str = ""
    cert: str = ""
    key: str = ""
    drain_s: float = DEFAULT_DRAIN_S
    is_drain_explicit: bool = False
    """Whether the user has set `drain_s`, which then limits a restart too."""
    record: str = ""
    """The path of the file to which timings for `palm calibrate` are appended, or "" to record nothing."""
    allow_files: tuple[str, ...] = ()
    takes_shipped: bool = True
    json_logs: bool = False
    launch: Launch | None = None
    """The command that starts a new worker to replace this process, or None if the process cannot be started again."""
    max_messages: int = 0
    """The number of messages after which this process asks to be replaced by a new worker. 0 means no limit."""
    max_memory_bytes: int = 0
    """The amount of resident memory above which this process asks to be replaced by a new worker. 0 means no limit."""
    replaces_if_hung: bool = False
    """Whether PALM replaces this process when a function hangs. If false, the service manager is responsible for
    restarting the process.
    """
    preloaded_by: int | None = None
    """The id of the `palm restart` that loaded this worker's template, 0 for the first, or None without `--preload`."""
    inherits_roles: bool = False
    """Whether this worker follows one that enforced roles, which the registry may have forgotten."""

    def __post_init__(self) -> None:
        check_name("server", self.name)
        check_name("namespace", self.namespace)

    @property
    def has_fixed_port(self) -> bool:
        """Whether the server must listen on one particular port, in which case a replacement process cannot start while
        the old one is running.
        """
        host, colon, port = self.advertise.rpartition(":")
        return bool(self.port or (colon and port.isdecimal() and (":" not in host or host.endswith("]"))))

    def etcd_settings(self) -> EtcdSettings:
        return EtcdSettings(
            endpoints=self.etcd or (DEFAULT_ENDPOINT,),
            user=self.user,
            password=self.password,
            ca=self.ca,
            cert=self.cert,
            key=self.key,
        )
