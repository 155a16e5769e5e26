"""The functions that user code may not call in the simulator, each with advice on what to do instead.

These functions would reach outside the simulation (sockets, subprocesses, signals), block the simulation forever, or
replace the process (`exec`).
"""

from __future__ import annotations

_SERVICE = "give its duration as the server's service time"

THREAD = "a thread cannot be started with `_thread` in the simulator: use `threading.Thread`"
NO_NETWORK = (
    "reach other servers with `self.call`, and put the outside world behind a server of its own that the scenario "
    "replaces, or in a function that your test patches"
)
SOCKET = f"a socket cannot be opened in the simulator, except to a simulated service: {NO_NETWORK}"
DATABASE = (
    "a socket cannot be opened in the simulator, so this database is unreachable: use an SQLite file in `sim.folder`, "
    "or put the queries in a function that your test patches"
)
POSTGRES = (
    "a socket cannot be opened in the simulator, so this PostgreSQL server is unreachable: connect to the URL that "
    "`sim.postgres()` returns"
)
POSTGRES_IN_WEB_TEST = (
    "a socket cannot be opened in the simulator, so this PostgreSQL server is unreachable: call `sim.postgres()` in "
    "the test; the application needs no change"
)
EARLIER_POSTGRES = (
    "this PostgreSQL connection was opened outside the simulation, so it may lead to a real database: open the "
    "connection or its pool in the server's constructor or `on_start`"
)
BLOCKING_LIBPQ = (
    "psycopg's `PGconn` would wait for a real socket in C, which cannot be simulated: call `psycopg.connect` with the "
    "URL that `sim.postgres()` returns"
)
KAFKA = (
    "Kafka is not simulated: in the test, give the job a list of payloads as its source, and read its results from "
    "`run.outcomes()` or write them to a `Table`"
)
KAFKA_CLIENT = (
    "Kafka is not simulated, so a server cannot use a Kafka client: patch the client in your test, or return the "
    "records from the function and let a named job write them to Kafka"
)
PROCESS = f"a process cannot be started in the simulator: do the work in the function; {_SERVICE}"
LOOP = (
    "another event loop cannot run in the simulator: make the function `async def` and use await; the simulator "
    "runs the event loop. A thread may call `asyncio.run`; if a library creates the loop in another way, use its async "
    "API or patch it"
)
SIGNAL = (
    "signals do not exist in the simulator: use `crash` to end a process, and `asyncio.sleep` or `time.sleep` to do "
    "something later"
)
WAIT = (
    "this wait would never end, because the simulated process has no other thread: "
    "start the thread first, use asyncio's Event or Queue in an `async def` function, or give the wait a timeout"
)
FOREIGN_POOL = (
    "this `ThreadPool` was created outside the simulated process, so its threads are not simulated: create it in the "
    "server's constructor, or use a `ThreadPoolExecutor`"
)
TEST_WAIT = (
    "this wait would never end, because the servers run only while the test calls a client, `sim.run` or `time.sleep`: "
    "call one of them first"
)
INPUT = "there is no keyboard input in the simulator: take what you need from the message"
OTHER_PROCESS = "a simulated process can signal only itself: stop others with `crash` in the scenario"

IN_SCENARIO = {
    DATABASE: (
        "a socket cannot be opened in the simulator, so this database is unreachable: name an SQLite file in "
        '`world.env`, such as "sqlite:///{folder}/shop.db"'
    ),
    POSTGRES: (
        "a socket cannot be opened in the simulator, so this PostgreSQL server is unreachable: declare it in "
        '`world.services`, as in `db: {url: "postgresql://db/shop"}`, and pass that URL in `world.env`'
    ),
    BLOCKING_LIBPQ: (
        "psycopg's `PGconn` would wait for a real socket in C, which cannot be simulated: call `psycopg.connect`, and "
        "declare the database in `world.services`"
    ),
}
"""Replacements for the messages that advise a method of `sim`, which a scenario file cannot call."""

is_scenario = False
"""Whether a scenario file is running, and not a Python test."""

PGCONN_METHODS = {"connect": BLOCKING_LIBPQ, "ping": BLOCKING_LIBPQ, "connect_start": POSTGRES}
"""The class methods of psycopg's `PGconn` that connect. They raise neither audit nor profile events."""

lifted: set[str] = set()
"""The refusals that do not apply at present, because the simulation has a service for those calls."""

REFUSED: tuple[tuple[str, str, str], ...] = (
    ("_thread", "start_new_thread", THREAD),
    ("_thread", "start_new", THREAD),
    ("socket", "socketpair", SOCKET),
    ("socket", "socket.sendto", SOCKET),  # a UDP socket that was opened earlier has no peer to watch
    ("socket", "gethostbyname_ex", SOCKET),
    ("socket", "gethostbyaddr", SOCKET),
    ("socket", "getnameinfo", SOCKET),
    ("subprocess", "Popen.__init__", PROCESS),
    ("_posixsubprocess", "fork_exec", PROCESS),  # how multiprocessing spawns
    ("os", "fork", PROCESS),
    ("os", "forkpty", PROCESS),
    ("os", "system", PROCESS),
    ("os", "posix_spawn", PROCESS),
    ("os", "posix_spawnp", PROCESS),
    ("os", "execv", PROCESS),
    ("os", "execve", PROCESS),
    ("os", "killpg", OTHER_PROCESS),
    ("signal", "signal", SIGNAL),
    ("signal", "alarm", SIGNAL),
    ("signal", "setitimer", SIGNAL),
    ("signal", "pause", SIGNAL),
    ("signal", "sigwait", SIGNAL),
    ("signal", "raise_signal", SIGNAL),
    ("asyncio", "new_event_loop", LOOP),
    ("asyncio.events", "new_event_loop", LOOP),
    ("builtins", "input", INPUT),
)
"""The standard library functions that user code may not call, as (module, function, error message) tuples."""
