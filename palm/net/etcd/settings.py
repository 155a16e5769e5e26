"""The settings for reaching a real etcd. This module does not import grpc, so it loads quickly."""

from __future__ import annotations

from dataclasses import dataclass, field, replace

from palm.errors import BadRequest

UNAVAILABLE_ADVICE = (
    "start etcd and give its address in --etcd or PALM_ETCD; without either, `palm run` starts a development registry"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class EtcdSettings:
    """The endpoints, credentials and timeouts for connecting to etcd. Invalid values raise `BadRequest`.

    An endpoint is `host:port`, optionally prefixed with `http://` or `https://`. TLS is used if the endpoints start
    with `https://` or if `ca` is given. Without `ca`, the system's root certificates are trusted. `cert` and `key` are
    this client's certificate and private key. `ca`, `cert` and `key` are all paths of PEM files.
    """

    endpoints: tuple[str, ...] = ("127.0.0.1:2379",)
    is_default_address: bool = False
    """Whether the user has configured no address, and so relies on the development registry of `palm run`."""
    user: str = ""
    password: str = field(default="", repr=False)
    ca: str = ""
    cert: str = ""
    key: str = ""
    timeout_s: float = 5.0  # this and the next two: see ClientSettings in palm.runtime.etcd.connection
    probe_s: float = 2.0
    page: int = 1000
    receive_bytes_max: int = 16 * 2**20  # gRPC's default of 4 MiB is too small for a large cluster

    def __post_init__(self) -> None:
        if not isinstance(self.endpoints, tuple):
            raise BadRequest(f"endpoints is {self.endpoints!r}; give a tuple of host:port")
        if not self.endpoints:
            raise BadRequest("endpoints is empty; give at least one host:port")
        for endpoint in self.endpoints:
            host, colon, port = _without_scheme(endpoint).rpartition(":")
            if not (host and colon and port.isdecimal() and 0 < int(port) < 65536) or "/" in host:
                raise BadRequest(f"endpoint {endpoint!r} is not host:port, http://host:port or https://host:port")
        if len({endpoint.startswith("https://") for endpoint in self.endpoints}) > 1:
            raise BadRequest(f"endpoints {self.endpoints!r} mix https and plain connections; use one kind")
        if self.ca and any(endpoint.startswith("http://") for endpoint in self.endpoints):
            raise BadRequest("ca is given, but an endpoint starts with http://; use https:// or omit the scheme")
        if bool(self.cert) != bool(self.key):
            raise BadRequest("cert and key must be given together")
        if self.cert and not self.secure:
            raise BadRequest("cert is given without TLS; give ca, or endpoints with https://")
        if self.password and not self.user:
            raise BadRequest("password is given without user")
        for name in ("timeout_s", "probe_s", "page", "receive_bytes_max"):
            if not getattr(self, name) > 0:
                raise BadRequest(f"{name} is {getattr(self, name)!r}; it must be above 0")

    @property
    def secure(self) -> bool:
        return bool(self.ca) or self.endpoints[0].startswith("https://")

    @property
    def targets(self) -> tuple[str, ...]:
        """The endpoints as `host:port`, without `http://` or `https://`."""
        return tuple(_without_scheme(endpoint) for endpoint in self.endpoints)

    def only(self, target: str) -> EtcdSettings:
        """Return a copy of these settings whose only endpoint is `target`, which must be one of `targets`."""
        return replace(self, endpoints=(self.endpoints[self.targets.index(target)],))


def _without_scheme(endpoint: str) -> str:
    return endpoint.removeprefix("http://").removeprefix("https://").removesuffix("/")
