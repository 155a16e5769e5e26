"""With `--json-logs`, every output line is one JSON object, whatever users' text contains."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from typing import Any

import pytest

from palm import Client, HandlerFailed
from tests.support.cluster import LETTERS, cluster, palm
from tests.support.forking_cluster import forking_cluster

SERVER = """\
import logging
import palm

logging.basicConfig()  # the file's own format does not count

class Orders(palm.RegisteredServer):
    def refuse(self, text: str) -> str:
        raise ValueError(text)

    def note(self, text: str) -> str:
        self.log.warning("noted %s", text)
        return text

    @palm.function(process=True)
    def apart(self, text: str) -> str:
        try:
            return {}[text]
        except KeyError:
            self.log.exception("no such order")
        return text

palm.run_server(Orders, "orders")
"""
HOSTILE = 'a"b\n{"level": "INFO"}\r\x1b[2J\x7f\u2028é'


def events(text: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in text.split("\n") if line]


def test_every_server_log_line_is_a_json_event(tmp_path: Path) -> None:
    """This covers startup, shutdown, and the logs and exceptions of functions (also in children), with their file and
    line.
    """
    file = tmp_path / "orders.py"
    file.write_text(SERVER)
    with forking_cluster() as real_cluster:
        server = real_cluster.serve("--json-logs", script=str(file))
        with Client(real_cluster.endpoint) as client:
            (instance,) = client.instances()
            for function in ("note", "apart"):
                client.call(f"orders.{function}", HOSTILE.encode())
            try:
                client.call("orders.refuse", HOSTILE.encode())
            except HandlerFailed:
                pass
        server.process.send_signal(signal.SIGTERM)
        assert server.wait() == 0
        text = server.output

    logged = events(text)
    assert text.isascii() and "\x1b" not in text and "\x7f" not in text
    assert logged[0]["message"].startswith("orders (") and logged[-1]["message"] == "orders is drained"
    assert {(one["server"], one["instance"]) for one in logged} == {("orders", instance.peer)}
    assert all(one["time"].endswith("+00:00") for one in logged)
    (noted,) = [one for one in logged if "noted" in one["message"]]
    assert noted["level"] == "WARNING" and noted["message"].endswith(f"noted {HOSTILE}") and noted["sequence"] == 0
    caught, raised = [one for one in logged if "exception" in one]
    assert caught["message"].endswith("no such order")
    assert raised["message"].startswith("orders.refuse raised ValueError") and "\n" not in raised["message"]
    for one, kind, line in (
        (caught, "KeyError", SERVER.split("\n").index("            return {}[text]") + 1),
        (raised, "ValueError", SERVER.split("\n").index("        raise ValueError(text)") + 1),
    ):
        exception = one["exception"]
        assert (exception["type"], exception["file"], exception["line"]) == (kind, str(file), line)
        assert exception["traceback"].startswith("Traceback")
    assert raised["exception"]["text"] == HOSTILE


def test_gateway_and_workers_log_json() -> None:
    """The gateway's address still appears in the message, for scripts that wait for it."""
    with forking_cluster() as real_cluster:
        workers = real_cluster.start("run", LETTERS, "--json-logs", "--workers", "1")
        gateway = real_cluster.start("gateway", "--port", "0", "--json-logs")
        gateway.wait_for("serves at http://127.0.0.1:")
        workers.wait_for("serves at")
        for one in (gateway, workers):
            one.process.send_signal(signal.SIGTERM)
            assert one.wait() == 0
            assert events(one.output)


def test_registry_logs_json() -> None:
    """This covers its address, and the error when the port is taken."""
    with cluster() as real_cluster:
        port = real_cluster.endpoint.rpartition(":")[2]
        second_registry = palm("registry", "--port", port, "--json-logs")
        (refused,) = events(second_registry.stderr.decode())
        assert (second_registry.returncode, refused["level"]) == (1, "ERROR")
        real_cluster.endpoint = ""  # `palm registry` takes no --etcd
        registry = real_cluster.start("registry", "--port", "0", "--json-logs")
        registry.wait_for("is ready on 127.0.0.1:")
        registry.process.send_signal(signal.SIGTERM)
        assert registry.wait() == 0
        assert events(registry.output)


def test_startup_error_is_a_json_event(tmp_path: Path) -> None:
    """A log collector would skip a plain-text line."""
    (tmp_path / "broken.py").write_text("import no_such_module\n")
    completed = palm("run", str(tmp_path / "broken.py"), "--json-logs", "--etcd", "127.0.0.1:1")
    (logged,) = events(completed.stderr.decode())
    assert completed.returncode == 2
    assert logged["level"] == "ERROR" and "no_such_module" in logged["message"]


OWN_LOGGER = """\
import asyncio, logging, threading
import palm

class Unprintable:
    def __str__(self):
        raise RuntimeError

class Unloadable(Exception):
    def __init__(self, first, second):
        super().__init__(first)

def note(text):
    cycle = []
    cycle.append(cycle)
    odd = [cycle, float("nan"), {(1, 2): 3}, 10**5000, b"\\xff", Unprintable(), Unloadable(1, 2), threading.Lock()]
    extra = {"order": {"id": 7}, "task": "mine", **{f"odd {index}": value for index, value in enumerate(odd)}}
    logging.getLogger("shop").warning(text, extra=extra)

class Shop(palm.RegisteredServer):
    def on_start(self):
        note("starting")

    def plain(self, id: str) -> None:
        note(id)

    async def coroutine(self, id: str) -> None:
        await asyncio.sleep(0.05)
        note(id)

    @palm.function(process=True)
    def child(self, id: str) -> None:
        note(id)
"""


@pytest.mark.parametrize("options", [["--log-extra"], pytest.param([], marks=pytest.mark.long)])
def test_own_loggers_get_the_current_message_and_any_extra_fields(tmp_path: Path, options: list[str]) -> None:
    (tmp_path / "shop.py").write_text(OWN_LOGGER)
    journal, functions = f"sqlite:///{tmp_path}/journal.db", ["plain", "coroutine", "coroutine", "child"]
    with forking_cluster() as real_cluster, Client(real_cluster.endpoint, journal=journal) as client:
        server = real_cluster.serve("--json-logs", "--journal", journal, *options, script=str(tmp_path / "shop.py"))
        ids = [f"task {index}" for index in range(len(functions))]
        tasks = [client.enqueue(f"shop.{name}", id, id=id) for name, id in zip(functions, ids, strict=True)]
        for task in tasks:
            task.result()
        client.call("shop.child", "call", trace=bytes(range(16)))
        server.wait_for('"message": "call"')
        logged = {event["message"]: event for event in events(server.output) if event["logger"] == "shop"}
    assert {text: event.get("task") for text, event in logged.items()} == {
        "starting": None,
        "call": None,
        **{id: id for id in ids},
    }
    assert [text for text, event in logged.items() if "job" not in event] == ["starting"]
    assert logged["call"]["trace"] == bytes(range(16)).hex()
    for event in logged.values():
        json.dumps(event, allow_nan=False)
        if options:
            assert event["extra"]["order"] == {"id": 7} and len(event["extra"]) == 10
        else:
            assert "extra" not in event


ODD_RECORDS = """\
import logging, threading
import palm

class Unprintable:
    def __str__(self):
        raise RuntimeError

VALUES = [None, True, -1e30, float("nan"), "text", b"\\xff", (1, 2, 3), {(1,): 2}, Unprintable(), threading.Lock()]
NAMES = {*vars(logging.makeLogRecord({})), "palm_job", "palm_sequence", "palm_trace", "palm_task", "palm_thrown"}

class Shop(palm.RegisteredServer):
    def plain(self, label: str) -> list[str]:
        sent = []
        for name in NAMES - {"levelno"}:  # `logging` itself compares that
            for index, value in enumerate(VALUES):
                sent.append(f"{label} {name} {index}")
                fields = {"msg": "odd", "levelno": logging.WARNING, "case": sent[-1], name: value}
                logging.getLogger("shop").handle(logging.makeLogRecord(fields))
        logging.warning(f"end of {label}")
        return sent

    @palm.function(process=True)
    def child(self, label: str) -> list[str]:
        return self.plain(label)
"""


def test_no_value_of_an_attribute_loses_a_record(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(ODD_RECORDS)
    with forking_cluster() as real_cluster, Client(real_cluster.endpoint) as client:
        server = real_cluster.serve("--json-logs", "--log-extra", script=str(tmp_path / "shop.py"))
        sent = [case for name in ("plain", "child") for case in client.call(f"shop.{name}", name, returns=list[str])]
        server.wait_for("end of child")
        assert [event["extra"]["case"] for event in events(server.output) if "extra" in event] == sent
