"""The intended breaks of programs that follow the previous release's manual, each with its upgrade step.

The tests in this folder fail for a difference that is not listed here, and for a listed one that does not occur.
"""

from __future__ import annotations

from typing import NamedTuple

from tests.released.manual import safer_servers, stricter_tests
from tests.released.manual.runners import fixed_model


class Program(NamedTuple):
    """A script that shows a break. It runs in an empty folder, where `python -m palm` is the same release."""

    source: str
    before: str
    """Its whole output on the previous release, where it must succeed."""
    now: str
    """A part of its output or error on the working tree."""


class Break(NamedTuple):
    step: str
    """A sentence of the upgrade step, as in the previous release's section of `docs/upgrading.md`."""
    removed: tuple[str, ...] = ()
    """Entries of `interface.txt` that no longer hold: `palm.name`, `palm.name(parameter)` or `run --option`."""
    failing_tests: tuple[str, ...] = ()
    """The tests in `runners.py` that fail on the previous release's examples, with the ids that pytest reports."""
    programs: tuple[Program, ...] = ()


STACKED_DECORATORS = """
import palm

class Bank(palm.RegisteredServer):
    @palm.function(retries=3)
    @palm.rpc(at_most_once=True)
    def charge(self, cents: int) -> int:
        return cents

print("defined")
"""
RESERVED_NAME = """
import dataclasses, palm

@dataclasses.dataclass
class Proxy(palm.RegisteredServer):
    remote: str

print(Proxy("host").remote)
"""
OPTIONS = """
from palm.cli.main import make_parser

command = {!r}.split()
make_parser(command[:1]).parse_args(command)
print("accepted")
"""
UNKNOWN_PARAMETER = """
import re, subprocess, sys, httpx

def start(*arguments):
    command = [sys.executable, "-m", "palm", *arguments]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    started.append(process)
    announcements = (re.search(r"(?:is ready on |serves at http://)([\\d.:]+)", line) for line in process.stdout)
    return next(filter(None, announcements))[1]

started = []
try:
    registry = start("registry", "--port", "0")
    gateway = start("gateway", "--port", "0", "--etcd", registry, "--journal", "sqlite:///tasks.db")
    answer = httpx.post(f"http://{gateway}/enqueue/mail.send?priority=5", timeout=60, trust_env=False)
    print("status", answer.status_code)
finally:
    for process in started:
        process.kill()
"""
OLD_REPLAY_TOKEN = """
import os
from palm.testing import explore

os.environ["PALM_REPLAY"] = "0"
explore(lambda sim: print("replayed"))()
"""
SCENARIO = """
import pathlib, subprocess, sys
from tests.scenario.fake_cases import CASES

CASES[{!r}].write(pathlib.Path("case"), pays_twice=False)
print("status", subprocess.call([sys.executable, "-m", "palm", "simulate", "case/pay.yaml"], stdout=sys.stderr))
"""
FILE_JOB = """
import dataclasses, datetime, enum, pyarrow as pa, pyarrow.parquet as pq, palm
from palm.testing import simulate

@dataclasses.dataclass
class Row:
    at: datetime.time

@dataclasses.dataclass
class Sale:
    discount: float = 0

class Colour(enum.Enum):
    RED = "red"

class Rows(palm.RegisteredServer):
    def typed(self, row: Row) -> Row:
        return row

    def same(self, row: dict) -> dict:
        return row

    def sale(self, row: Sale) -> Sale:
        return row

    def table(self, table: pa.Table) -> pa.Table:
        return table

with simulate(Rows, name="rows") as sim:
    client, source = sim.client(), sim.folder / "in.parquet"
"""
NANOSECONDS_OF_A_TIME = f"""{FILE_JOB}
    pq.write_table(pa.table({{"at": pa.array([1], pa.time64("ns"))}}), source)
    print("failed rows:", client.run("job", palm.Files(source), "rows.typed").ledger.failed)
"""
NANOSECONDS_OF_A_DURATION = f"""{FILE_JOB}
    pq.write_table(pa.table({{"took": pa.array([1], pa.duration("ns"))}}), source)
    client.run("job", palm.Files(source), "rows.same", into=palm.Files(sim.folder / "out.parquet"))
    print(pq.read_schema(sim.folder / "out.parquet").field("took").type)
"""
VALUE_OUTSIDE_AN_ENUM = f"""{FILE_JOB}
    (sim.folder / "in.csv").write_text("colour\\nblue\\n")
    source = palm.Files(sim.folder / "in.csv", types={{"colour": Colour}})
    print("failed rows:", client.run("job", source, "rows.same").ledger.failed)
"""
READING = (
    FILE_JOB
    + """
    (sim.folder / "in").mkdir()
    for name, content in {1!r}.items():
        (sim.folder / "in" / name).write_bytes(content)
    client.run("job", palm.Files(sim.folder / "in", **{2!r}), "rows.{0}", into=palm.Files(sim.folder / "out.csv"))
    print(ascii(sorted((sim.folder / "out.csv").read_text("utf-8").splitlines()[1:])))
"""
)


def reading(function: str, files: dict[str, bytes], *, before: str, now: str, **options: str) -> tuple[Program]:
    """Return a program that prints the rows of a CSV output, given the input files and the source's options."""
    return (Program(READING.format(function, files, options), before, now),)


TWO_RUNS = f"""{FILE_JOB}
    (sim.folder / "a.csv").write_text("id\\n1\\n")
    rows, out = palm.Files(sim.folder / "*.csv"), palm.Files(sim.folder / "out/{{id}}.jsonl")
    client.run("first", rows, "rows.same", into=out)
"""
NEW_FILE = f"""{TWO_RUNS}
    (sim.folder / "b.csv").write_text("id\\n2\\n")
    print("rows:", client.run("first", rows, "rows.same", into=out).ledger.sent)
"""
REPEATED_FILE = f"""{TWO_RUNS}
    print("rows:", client.run("second", rows, "rows.same", into=out).ledger.sent)
"""
INCREMENTAL_REPLACEMENT = f"""{FILE_JOB}
    (sim.folder / "a.csv").write_text("id\\n1\\n")
    rows = palm.Files(sim.folder / "*.csv", incremental=True)
    out = palm.Files(sim.folder / "{{id}}.jsonl", replace=True)
    print("rows:", client.run("job", rows, "rows.same", into=out).ledger.sent)
"""
TAKEN_PRIMARY_KEY = """
import sqlite3, palm
from palm.testing import simulate

class Rows(palm.RegisteredServer):
    def same(self, row: dict) -> dict:
        return row

with simulate(Rows, name="rows") as sim:
    path = sim.folder / "shop.db"
    sqlite3.connect(path).executescript("CREATE TABLE t (id INTEGER PRIMARY KEY, n); INSERT INTO t VALUES (1, 1)")
    table = palm.Table("t", url=f"sqlite:///{path}")
    print("rows:", sim.client().run("job", [{"id": 1, "n": 2}], "rows.same", into=table).ledger.delivered)
"""
PAGE = "tests/manual/test_docs.py::test_examples_return_the_values_in_their_comments[{}]"
ENQUEUE = """
import contextlib, os, palm

os.environ["XDG_STATE_HOME"] = os.getcwd()
os.environ.pop("PALM_JOURNAL", None)
with contextlib.closing(palm.Client(journal={!r})) as client:
    {}
print("stored")
"""
REUSED_ID = 'client.enqueue("shop.charge", id=7), client.enqueue("shop.refund", id=7)'
TWO_TIMES = 'client.every("@daily", "shop.clean"), client.every("@hourly", "shop.clean")'
LONG_CRON = 'client.every("0," * 500 + "0 * * * *", "shop.clean")'
ITERATOR_DROPPED_AFTER_ERROR = """
import palm
from palm.testing import simulate

class Text(palm.RegisteredServer):
    @palm.rpc
    def number(self, text: str) -> int:
        return int(text)

def read(results):
    for _ in results:
        pass

with simulate(Text, name="text", seed=1) as sim:
    client = sim.client()
    job = client.job([{"text": "x"}] + [{"text": "1"}] * 99, "text.number", window=2)
    try:
        read(client.submit(job))
    except palm.MessageFailed:
        pass
    sim.run(5)
    print("cancelled" if job.ledger.cancelled else "not stopped")
"""
SEARCHES_OF_EXAMPLES = tuple(
    f"tests/{file}::test_example_passes_the_default_search"
    for file in ("django/test_scenario.py", "manual/test_web_service.py")
)

BREAKS = {
    "dropped iterators": Break(
        "A dropped iterator always cancels its job",
        programs=(Program(ITERATOR_DROPPED_AFTER_ERROR, before="not stopped", now="cancelled"),),
    ),
    "members only": Break(
        "now encrypt their connections and admit only members",
        programs=(Program(safer_servers.ADVERTISED_SERVER, before="open", now="members"),),
    ),
    "proxy without a token": Break(
        "Start the gateway with `--token-file`, and let the clients or the proxy send the token",
        programs=(Program(safer_servers.PROXY_WITHOUT_TOKEN, before="500 sold out", now="403"),),
    ),
    "error texts": Break(
        "Only operators see an exception's text",
        programs=(Program(safer_servers.TEXT_FOR_CALL_TOKEN, before="500 sold out", now="only operators may see"),),
    ),
    "saved stores": Break(
        "A store without `--db` no longer starts empty after a graceful restart",
        programs=(Program(safer_servers.RESTARTED_STORE, before="[]", now="['a']"),),
    ),
    "file modes": Break(
        "give them a common group and `umask 002`",
        programs=(Program(safer_servers.JOURNAL_MODE, before="0o644", now="0o640"),),
    ),
    "preloaded databases": Break(
        "Open it in `__init__`, or omit `--preload`.",
        programs=(Program(safer_servers.PRELOADED_DATABASE, before="serves at", now="cannot fork"),),
    ),
    "failed rows": Break(
        "If your program expects failures, pass `max_failures` with a count or None",
        failing_tests=(
            *map(PAGE.format, ["direct-jobs", "named-jobs", "sources-and-sinks", "streams"]),
            "tests/connectors/test_examples.py::test_the_batch_loads_its_samples_in_the_simulator",
        ),
    ),
    "changed input": Break(
        "Take it out of cron, or start an incremental job",
        programs=(Program(NEW_FILE, before="rows: 1", now="it has finished reading, but b.csv"),),
    ),
    "repeated input": Break(
        "Give each such job its own folder",
        programs=(Program(REPEATED_FILE, before="rows: 1", now="would repeat rows"),),
    ),
    "incremental replacement": Break(
        "Remove `replace=True` from incremental jobs",
        programs=(Program(INCREMENTAL_REPLACEMENT, before="rows: 1", now="cannot be used with replace=True"),),
    ),
    "taken primary keys": Break(
        "must update rows by their primary key, pass that column as `key=`",
        programs=(Program(TAKEN_PRIMARY_KEY, before="rows: 1", now="UNIQUE constraint failed"),),
    ),
    "no journal": Break(
        "`enqueue` and `every` need a journal",
        programs=(
            Program(ENQUEUE.format(None, 'client.enqueue("shop.ship")'), before="stored", now="BadRequest: no journal"),
        ),
    ),
    "ids of other routes": Break(
        "Give each route its own ids",
        programs=(Program(ENQUEUE.format("tasks.db", REUSED_ID), before="stored", now="another route"),),
    ),
    "long cron expressions": Break(
        "Shorten a cron expression of over 1,000 characters",
        programs=(Program(ENQUEUE.format("tasks.db", LONG_CRON), before="stored", now="the limit is 1,000"),),
    ),
    "unnamed schedules": Break(
        "Give names to schedules that one client stores with the same route and payload",
        programs=(Program(ENQUEUE.format("tasks.db", TWO_TIMES), before="stored", now="BadRequest: the schedule"),),
    ),
    "older names": Break(
        "Replace the older names of `palm.testing`",
        removed=(
            "palm.testing.befall",
            "palm.testing.fault_scripts(most)",
            "palm.testing.Harness.told",
            "palm.testing.payloads(least)",
            "palm.testing.payloads(most)",
            "palm.testing.payloads(most_bytes)",
            "palm.testing.topologies(most_instances)",
        ),
    ),
    "replay tokens": Break(
        "run the test without its old replay token",
        programs=(Program(OLD_REPLAY_TOKEN, before="replayed", now="names no release"),),
    ),
    "new faults": Break(
        "Searches now refuse requests and lose their replies",
        failing_tests=(fixed_model("Bank"), fixed_model("Queue"), *SEARCHES_OF_EXAMPLES),
        programs=(Program(stricter_tests.DROPPED_ERROR, before="holds", now="BROKEN  refused at"),),
    ),
    "blind tests": Break(
        "A test that cannot see its effects is inconclusive",
        programs=(Program(stricter_tests.REAL_SERVICE, before="passed", now="inconclusive"),),
    ),
    "boolean checks": Break(
        "returns a boolean, assert the condition instead",
        programs=(Program(stricter_tests.BOOLEAN_CHECK, before="holds", now="assert the condition"),),
    ),
    "failed tasks in scenarios": Break(
        "If a scenario fails a task on purpose",
        programs=(Program(stricter_tests.FAILED_TASK, before="holds", now="failed for good"),),
    ),
    "delayed tasks in scenarios": Break(
        "expects that a delayed task has not run yet",
        programs=(Program(stricter_tests.DELAYED_TASK, before="holds", now="before the run waited"),),
    ),
    "models without durations": Break(
        "add the `palm_durations` that the error prints",
        programs=(Program(stricter_tests.MODEL_WITH_NOW, before="passed", now="takes `now`"),),
    ),
    "exceptions in machines": Break(
        "now fails if a message raises before the first fault",
        programs=(Program(stricter_tests.RAISING_MESSAGE, before="passed", now="may_raise"),),
    ),
    "globals in machines": Break(
        "Each instance of a `PalmMachine` now has its own globals",
        programs=(Program(stricter_tests.SHARED_GLOBAL, before="passed", now="judged"),),
    ),
    "stores in machines": Break(
        "`PalmMachine` keeps its stores",
        programs=(Program(stricter_tests.LOST_STORE, before="passed", now="judged"),),
    ),
    "stacked decorators": Break(
        "Stacked decorators merge their options",
        programs=(Program(STACKED_DECORATORS, before="defined", now="has at_most_once and retries=3"),),
    ),
    "reserved names": Break(
        "give it a default value or rename it",
        programs=(Program(RESERVED_NAME, before="host", now="Proxy.remote, which collides"),),
    ),
    "abbreviations": Break(
        "Write command options in full",
        programs=(
            Program(OPTIONS.format("run shop.py --work 2"), before="accepted", now="unrecognized arguments: --work"),
            Program(OPTIONS.format("check shop.py --only"), before="accepted", now="--only: expected one argument"),
        ),
    ),
    "query parameters": Break(
        "The gateway refuses unknown query parameters",
        programs=(Program(UNKNOWN_PARAMETER, before="status 202", now="status 400"),),
    ),
    "fakes with common data": Break(
        "name both as `module:name`",
        programs=(Program(SCENARIO.format("two-services-with-common-list"), before="status 0", now="both use `keys`"),),
    ),
    "programs with common data": Break(
        "create the variable in the program's function",
        programs=(Program(SCENARIO.format("programs-with-common-variable"), before="status 0", now="both use `mine`"),),
    ),
    "cached connections": Break(
        "open a new connection in each function",
        programs=(
            Program(SCENARIO.format("connection-cached-in-global"), before="status 0", now="open a new connection"),
        ),
    ),
    "fakes that write on import": Break(
        "share a file that writes on import",
        programs=(
            Program(SCENARIO.format("two-services-write-to-sqlite-on-import"), before="status 0", now="changes rows"),
        ),
    ),
    "late imports": Break(
        "import it at the top of the fake's file",
        programs=(
            Program(SCENARIO.format("late-import-after-a-program"), before="status 0", now="import it at the top"),
        ),
    ),
    "nanoseconds of times": Break(
        "Declare the field as `str`, and shorten it in the function",
        programs=(Program(NANOSECONDS_OF_A_TIME, before="failed rows: 0", now="has 1 failure"),),
    ),
    "nanoseconds of durations": Break(
        "gets `duration[ns]` from new jobs",
        programs=(Program(NANOSECONDS_OF_A_DURATION, before="string", now="duration[ns]"),),
    ),
    "mixed encodings": Break(
        "Convert the files to one encoding",
        programs=reading("same", {"a.csv": "a\né".encode()}, encoding="cp1252", before=r"['\xe9']", now=r"\xc3\xa9"),
    ),
    "UTF-16 without a mark": Break(
        "For UTF-16 without a byte order mark, pass",
        programs=reading("same", {"a.csv": "name\nann".encode("utf-16-le")}, before="['ann']", now="NUL characters"),
    ),
    "numbers in tables": Break(
        "declare that column as `str` in `types=`",
        programs=reading("table", {"a.csv": b"version\n1.10"}, before="['1.10']", now="['1.1']"),
    ),
    "renamed columns": Break(
        "add each column that the error names to the payload as an optional field",
        programs=reading(
            "sale", {"a.csv": b"discount\n2.5", "b.csv": b"rebate\n3"}, before="['0', '2.5']", now="was renamed"
        ),
    ),
    "names in another case": Break(
        "Columns match fields in any spelling",
        programs=reading("sale", {"a.jsonl": b'{"Discount": 2.5}'}, before="['0']", now="['2.5']"),
    ),
    "ambiguous numbers": Break(
        "`1.250` needs a known decimal separator",
        programs=reading("sale", {"a.csv": b"id;discount\n1;1.250"}, before="['1.25']", now="is ambiguous"),
    ),
    "formulas": Break(
        "pass `spreadsheet=False` or `--no-spreadsheet`",
        removed=("palm.Files(spreadsheet)",),
        programs=reading("same", {"a.csv": b"sum\n=1+1"}, before="['=1+1']", now="\"'=1+1"),
    ),
    "enums": Break(
        "To let them reach the function, declare the column as `str`",
        programs=(Program(VALUE_OUTSIDE_AN_ENUM, before="failed rows: 0", now="has 1 failure"),),
    ),
}
