"""The options of one server process, as they come from the command line."""

from __future__ import annotations

from dataclasses import dataclass, field

from palm.core.text.names import check_name
from palm.net.etcd.settings import EtcdSettings
from palm.process.endpoints import DEFAULT_ENDPOINT
from palm.process.launch import Launch
from palm.process.program import Program

MISUSED = 2
"""The exit code for an invalid class, name or command line, which a restart would not fix."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerOptions:
    """The options of a server process, except its class. An empty `etcd` selects the local or development registry."""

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
    journal: str = field(default="", repr=False)
    """The URL of the journal whose tasks this process dispatches, or "" to dispatch none."""
    user: str = ""
    password: str = field(default="", repr=False)
    ca: str = ""
    cert: str = ""
    key: str = ""
    drain_s: float = 30.0
    record: str = ""
    """The file to which a recording for `palm calibrate` is appended."""
    json_logs: bool = False
    launch: Launch | None = None
    """How to start a worker that replaces this process. None if that is not possible."""
    max_messages: int = 0
    """Ask for a replacement after this many messages. 0 means no limit."""
    max_memory_bytes: int = 0
    """Ask for a replacement above this much resident memory. 0 means no limit."""
    replaces_if_hung: bool = False
    """Whether the process is replaced when a function hangs. If not, restarting it is left to the service manager."""

    def __post_init__(self) -> None:
        check_name("server", self.name)
        check_name("namespace", self.namespace)

    @property
    def has_fixed_port(self) -> bool:
        """Whether others expect the server on one particular port, so that two processes cannot serve side by side."""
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
