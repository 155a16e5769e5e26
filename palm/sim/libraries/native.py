"""The libraries that open connections or files in C, where no audit event shows them."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import wraps
from typing import Any, NamedTuple, NoReturn

from palm.sim.libraries.wrappers import SetAttribute, holder_of
from palm.sim.user_code.unsupported.refusals import DATABASE, KAFKA, KAFKA_CLIENT, POSTGRES, SOCKET


class Client(NamedTuple):
    """The functions and classes with which a module reaches real data, as names that are separated by spaces.

    Attributes:
        in_checks: Those that a check refuses everywhere. It runs code that was not written for the simulator.
        in_sandbox: Those that the sandbox refuses in simulated processes. They are fewer, because a test may use an
            embedded database on purpose. A class is replaced with a subclass. In the module that defines the class,
            that would make `super(Class, self)` recurse, so name its `__init__` method there.
        advice: The sandbox's error message.
    """

    in_checks: str
    in_sandbox: str = ""
    advice: str = ""


CLIENTS = {
    "MySQLdb": Client("", "connect", DATABASE),
    "MySQLdb._mysql": Client("connect connection"),
    "_mysql_connector": Client("MySQL"),
    "aiokafka": Client("", "AIOKafkaProducer AIOKafkaConsumer", KAFKA_CLIENT),
    "confluent_kafka": Client("", "Producer Consumer SerializingProducer DeserializingConsumer", KAFKA_CLIENT),
    "confluent_kafka.admin": Client("", "AdminClient.__init__", KAFKA_CLIENT),
    "confluent_kafka.cimpl": Client("Producer Consumer _AdminClientImpl"),
    "cx_Oracle": Client("connect Connection SessionPool"),
    "duckdb": Client("connect"),
    "grpc": Client("insecure_channel secure_channel", "insecure_channel secure_channel", SOCKET),
    "grpc.aio": Client("insecure_channel secure_channel", "insecure_channel secure_channel", SOCKET),
    "kafka": Client("", "KafkaProducer KafkaConsumer KafkaAdminClient", KAFKA_CLIENT),
    "lmdb": Client("open Environment"),
    "mariadb": Client("connect ConnectionPool"),
    "oracledb": Client("init_oracle_client"),
    "palm.connectors.kafka.connector": Client("", "Kafka.open Kafka.run_partitions", KAFKA),
    "psycopg": Client("", "connect", POSTGRES),  # the checks redirect PostgreSQL's drivers instead
    "psycopg.pq": Client("", "PGconn", POSTGRES),
    "psycopg2": Client("", "connect _connect", POSTGRES),
    "psycopg2._psycopg": Client("", "_connect", POSTGRES),
    "pycurl": Client("Curl"),
    "pylibmc": Client("Client"),
    "pymssql": Client("connect"),
    "pyodbc": Client("connect"),
    "zmq": Client("Socket.connect Socket.bind", "Context.socket", SOCKET),
}

WRITERS = {
    "os": {"mkfifo": (0, "path"), "mknod": (0, "path")},
    "pyarrow.csv": {"write_csv": (1, "output_file")},
    "pyarrow.dataset": {"write_dataset": (1, "base_dir")},
    "pyarrow.feather": {"write_feather": (1, "dest")},
    "pyarrow.ipc": {"new_file": (0, "sink"), "new_stream": (0, "sink")},
    "pyarrow.parquet": {"ParquetWriter.__init__": (1, "where")},
}
"""The functions that create a file without an audit event, with the position and name of the path's parameter."""

WRITERS_IN_FORKS = {
    "polars": {f"DataFrame.write_{kind}": (1, "file") for kind in ("avro", "csv", "ipc", "json", "ndjson", "parquet")},
    "pyarrow": {"output_stream": (0, "source")},
    "pyarrow.orc": {"ORCWriter.__init__": (1, "where")},
}
"""Further writers whose files a fork restores. `palm check` can only refuse a path, and has always allowed these."""


def refuse_clients(refuse: Callable[[str], NoReturn], set_attribute: SetAttribute, module: Any) -> None:
    """Make a module's `in_checks` call `refuse` with their name."""
    for path in CLIENTS[module.__name__].in_checks.split():
        holder, name = holder_of(module, path)

        def refused(*args: object, _path: str = path, **options: object) -> NoReturn:
            refuse(f"{module.__name__}.{_path}")

        if (original := getattr(holder, name, None)) is not None:
            set_attribute(holder, name, type(name, (), {"__new__": refused}) if isinstance(original, type) else refused)


def watch_writers(on_write: Callable[[str, bool], None], set_attribute: SetAttribute, module: Any) -> None:
    """Make a module's `WRITERS` first call `on_write` with the path, and with whether it is on another file system."""

    def watched(real: Callable[..., Any], position: int, parameter: str) -> Callable[..., Any]:
        @wraps(real)
        def write(*args: Any, **options: Any) -> Any:
            path = args[position] if position < len(args) else options.get(parameter)
            if isinstance(path, str | bytes | os.PathLike):
                is_remote = type(options.get("filesystem")).__name__ not in ("NoneType", "LocalFileSystem")
                on_write(os.path.expanduser(os.fsdecode(path)), is_remote or "://" in os.fsdecode(path))
            return real(*args, **options)

        return write

    for path, (position, parameter) in (WRITERS | WRITERS_IN_FORKS)[module.__name__].items():
        holder, name = holder_of(module, path)
        if hasattr(holder, name):
            set_attribute(holder, name, watched(getattr(holder, name), position, parameter))


def watch_arrow_files(on_write: Callable[[str, bool], None], set_attribute: SetAttribute, pyarrow: Any) -> None:
    """Do the same as `watch_writers` for `pyarrow.OSFile`, which is a class and also opens files for reading."""
    real: Any = pyarrow.OSFile

    def create(kind: type, path: Any, mode: str = "r", *args: Any, **options: Any) -> Any:
        if mode not in ("r", "rb") and not isinstance(path, int):
            on_write(os.fsdecode(path), False)
        return real.__new__(kind, path, mode, *args, **options)

    if isinstance(pyarrow.OSFile, type):  # a test may have mocked it
        set_attribute(pyarrow, "OSFile", type("OSFile", (real,), {"__new__": create}))
