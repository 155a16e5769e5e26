"""Redirects or refuses the drivers that open connections and files in C, where no audit event shows them."""

from __future__ import annotations

import os
import sys
from collections import defaultdict
from collections.abc import Callable
from functools import partial, wraps
from typing import Any, NoReturn

from palm.sim.services.service import LOOPBACK
from palm.sim.user_code.patching.imports import Imports
from palm.sim.user_code.sandbox import set_permanently
from palm.testing.checker.guard import Guard

REFUSED = {
    "MySQLdb._mysql": ("connect", "connection"),
    "_mysql_connector": ("MySQL",),
    "confluent_kafka.cimpl": ("Producer", "Consumer", "_AdminClientImpl"),
    "cx_Oracle": ("connect", "Connection", "SessionPool"),
    "duckdb": ("connect",),
    "grpc": ("insecure_channel", "secure_channel"),
    "grpc.aio": ("insecure_channel", "secure_channel"),
    "lmdb": ("open", "Environment"),
    "mariadb": ("connect", "ConnectionPool"),
    "oracledb": ("init_oracle_client",),
    "pycurl": ("Curl",),
    "pylibmc": ("Client",),
    "pymssql": ("connect",),
    "pyodbc": ("connect",),
    "zmq": ("Socket.connect", "Socket.bind"),
}
"""The functions and classes of each module that reach real data."""

WRITERS = {
    "os": {"mkfifo": (0, "path"), "mknod": (0, "path")},
    "pyarrow.csv": {"write_csv": (1, "output_file")},
    "pyarrow.dataset": {"write_dataset": (1, "base_dir")},
    "pyarrow.feather": {"write_feather": (1, "dest")},
    "pyarrow.ipc": {"new_file": (0, "sink"), "new_stream": (0, "sink")},
    "pyarrow.parquet": {"ParquetWriter.__init__": (1, "where")},
}
"""The functions that create a file without an audit event, with the position and name of the path's parameter."""


def patch_drivers(guard: Guard) -> None:
    """Patch the drivers for the rest of the process, each as soon as it is imported."""
    pending: dict[str, Callable[[Guard, Any], None]] = {
        **dict.fromkeys(REFUSED, _refuse_all),
        **dict.fromkeys(WRITERS, _check_paths),
        "psycopg": _redirect_psycopg,
        "psycopg.pq": _redirect_libpq,
        "psycopg2": _redirect_psycopg2,
    }

    def patch(name: str, load: Callable[[], object]) -> None:
        load()
        if name in pending and name in sys.modules:
            pending.pop(name)(guard, sys.modules[name])

    for name in list(pending):
        patch(name, object)
    sys.meta_path.insert(0, Imports(pending, patch, lambda load: load(), lambda name, load: load()))


def _refuse_all(guard: Guard, module: Any) -> None:
    for path in REFUSED[module.__name__]:
        holder, name = _holder_of(module, path)

        def refused(*args: object, path: str = path, **options: object) -> NoReturn:
            guard.refuse(f"call {module.__name__}.{path}, which is not simulated: replace it in the set-up function")

        if isinstance(original := getattr(holder, name, None), type):
            set_permanently(holder, name, type(name, (), {"__new__": refused}))
        elif original is not None:
            set_permanently(holder, name, refused)


def _check_paths(guard: Guard, module: Any) -> None:
    def checked(real: Callable[..., Any], position: int, parameter: str) -> Callable[..., Any]:
        @wraps(real)
        def write(*args: Any, **options: Any) -> Any:
            path = args[position] if position < len(args) else options.get(parameter)
            if isinstance(path, str | bytes | os.PathLike):
                filesystem = options.get("filesystem")
                if "://" in os.fsdecode(path) or (filesystem and type(filesystem).__name__ != "LocalFileSystem"):
                    guard.refuse(f"write to {os.fsdecode(path)} on another file system: use a relative path")
                guard.check_path(os.path.expanduser(os.fsdecode(path)))
            return real(*args, **options)

        return write

    for path, (position, parameter) in WRITERS[module.__name__].items():
        holder, name = _holder_of(module, path)
        set_permanently(holder, name, checked(getattr(holder, name), position, parameter))


def _holder_of(module: Any, path: str) -> tuple[Any, str]:
    owner, _, name = path.rpartition(".")
    return getattr(module, owner) if owner else module, name


def _simulated_parameters(guard: Guard, conninfo: str, **options: Any) -> Any:
    to_dict = sys.modules["psycopg.conninfo"].conninfo_to_dict
    parameters = to_dict(guard.postgres_url(), options=to_dict(conninfo, **options).get("options"), hostaddr=LOOPBACK)
    return defaultdict(lambda: None, parameters)  # psycopg 3.1 looks up `connect_timeout`


def _redirect_psycopg(guard: Guard, psycopg: Any) -> None:
    """Replace the parameters before psycopg resolves the host's name."""

    async def parameters(conninfo: str, **options: Any) -> Any:
        return _simulated_parameters(guard, conninfo, **options)

    psycopg.Connection._get_connection_params = staticmethod(partial(_simulated_parameters, guard))
    psycopg.AsyncConnection._get_connection_params = staticmethod(parameters)


def _redirect_libpq(guard: Guard, pq: Any) -> None:
    def refused(*args: object) -> NoReturn:
        guard.refuse("connect with psycopg's `PGconn`: call `psycopg.connect`")

    def connect_start(conninfo: bytes) -> Any:
        parameters = _simulated_parameters(guard, conninfo.decode())
        return real.connect_start(sys.modules["psycopg.conninfo"].make_conninfo(**parameters).encode())

    real = pq.PGconn
    methods: dict[str, Callable[..., Any]] = {"connect": refused, "ping": refused, "connect_start": connect_start}
    namespace = {name: staticmethod(method) for name, method in methods.items()}
    set_permanently(pq, "PGconn", type("PGconn", (real,), namespace))


def _redirect_psycopg2(guard: Guard, psycopg2: Any) -> None:
    real_connect, native_connect = psycopg2.connect, psycopg2._connect

    @wraps(real_connect)
    def connect(*args: Any, **options: Any) -> Any:
        guard.postgres_url()  # starting the service replaces `psycopg2._connect`, so it must come first
        return real_connect(*args, **options)

    def redirected(dsn: str) -> Any:
        wanted = psycopg2.extensions.parse_dsn(dsn)
        return psycopg2.extensions.make_dsn(guard.postgres_url(), options=wanted.get("options"), hostaddr=LOOPBACK)

    def connect_natively(dsn: str, *args: Any, **options: Any) -> Any:
        return native_connect(redirected(dsn), *args, **options)

    def initialize(self: Any, dsn: str, *args: Any, **options: Any) -> None:
        connection.__init__(self, redirected(dsn), *args, **options)

    connection = psycopg2.extensions.connection
    psycopg2.extensions.connection = type("connection", (connection,), {"__init__": initialize})
    set_permanently(psycopg2, "connect", connect)
    for module in (psycopg2, psycopg2._psycopg):
        set_permanently(module, "_connect", connect_natively)
