"""Decorators, context variables, logging setups, error trackers and unit tests work as in any Python program."""

from __future__ import annotations

import asyncio
import contextvars
import functools
import json
import logging
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import palm
from palm import HandlerFailed, RegisteredServer, StoreRefused, WaitTimeout
from palm.cli.loading import program_of
from palm.errors import BadRequest
from palm.runtime.user_code.declarations.decorated import keep_async
from palm.testing import simulate
from tests.support import forked
from tests.support.cluster import cluster

USER = contextvars.ContextVar("user", default="nobody")


def swap(name: str) -> str:
    before = USER.get()
    USER.set(name)
    return before


def logged(function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def wrapper(*arguments: Any) -> Any:
        return function(*arguments)

    return wrapper


class Work(RegisteredServer):
    started = False

    @logged
    async def on_start(self) -> None:
        self.started = True

    def plain(self, name: str) -> str:
        return swap(name)

    def generator(self, name: str) -> Iterator[str]:
        yield swap(name)

    @palm.function(batch=1)
    def batched(self, names: list[str]) -> list[str]:
        return [swap(name) for name in names]

    @palm.function(concurrency=2)
    def threaded(self, name: str) -> str:
        return swap(name)

    @palm.function(process=True)
    def in_child(self, name: str) -> str:
        return swap(name)

    @logged
    async def decorated(self, text: str) -> str:
        await asyncio.sleep(0.02)
        return f"{text} {self.started}"

    @logged
    async def decorated_generator(self, text: str) -> AsyncIterator[str]:
        for word in text.split():
            yield word

    def fail(self, text: str) -> str:
        raise ValueError(text)


@pytest.mark.parametrize("function", ["plain", "generator", "batched", "threaded", "in_child"])
def test_context_variable_ends_with_its_message(function: str) -> None:
    with simulate(Work, name="work", seed=1) as sim:
        assert set(sim.client().map(list("abcdef"), f"work.{function}", returns=str)) == {"nobody"}


def test_context_variable_from_on_start_reaches_every_message() -> None:
    class Named(Work):
        def on_start(self) -> None:
            USER.set("ann")

    with simulate(Named, name="work", seed=1) as sim:
        assert [sim.client().call("work.plain", name, returns=str) for name in "ab"] == ["ann", "ann"]


def test_async_def_under_a_plain_decorator_is_awaited() -> None:
    with simulate(Work, name="work", seed=1) as sim:
        client = sim.client()
        assert client.call("work.decorated", "started:", returns=str) == "started: True"
        assert list(client.map(["a b"], "work.decorated_generator", returns=str)) == ["a", "b"]


def test_decorator_that_runs_the_coroutine_stays_a_plain_function() -> None:
    @functools.wraps(asyncio.sleep)
    def blocking(seconds: float) -> None:
        asyncio.run(asyncio.sleep(seconds))

    assert keep_async(blocking) is blocking


def test_sentry_receives_the_exception_of_a_failed_function(caplog: pytest.LogCaptureFixture) -> None:
    """The traceback is printed once, and `_log_query` still has it."""
    import sentry_sdk
    from sentry_sdk.integrations.logging import LoggingIntegration

    events: list[Any] = []

    class Local(sentry_sdk.Transport):
        def capture_envelope(self, envelope: Any) -> None:
            events.extend(filter(None, [envelope.get_event()]))

    sentry_sdk.init(
        dsn="http://key@127.0.0.1/1",
        transport=Local,
        default_integrations=False,
        integrations=[LoggingIntegration(event_level=logging.ERROR)],
    )
    try:
        with simulate(Work, name="work", seed=1) as sim:
            with pytest.raises(HandlerFailed):
                sim.client().call("work.fail", "odd")
            [line] = json.loads(sim.client().call("work._log_query", {"level": "ERROR"}))
    finally:
        sentry_sdk.get_client().close()
        sentry_sdk.get_global_scope().set_client(None)
    [event] = events
    [error] = event["exception"]["values"]
    assert (error["type"], error["value"]) == ("ValueError", "odd")
    assert error["stacktrace"]["frames"][-1]["function"] == "fail"
    assert caplog.text.count("Traceback") == 1 and line["text"].endswith("ValueError: odd")


def run_python(code: str, folder: Path) -> str:
    ended = forked.run([sys.executable, "-c", code], capture_output=True, text=True, cwd=folder)
    assert ended.returncode == 0, ended.stderr
    return ended.stdout


RECONFIGURED = """
import logging.config, palm, palm.testing
class Work(palm.RegisteredServer):
    def on_start(self):
        self.log.warning("starting")
        logging.config.dictConfig({"version": 1, "root": {"handlers": [], "level": "INFO"}})
    def run(self, message):
        self.log.warning("stock is low")
        logging.getLogger("library").warning("disk is slow")
        raise ValueError("odd")
with palm.testing.simulate(Work, name="work") as sim:
    list(sim.client().map([b""], "work.run", errors="skip"))
    print(sim.client().call("work._log_query", b""))
"""


def test_log_query_survives_dict_config(tmp_path: Path) -> None:
    """It runs in another process, because `dictConfig` closes all handlers."""
    output = run_python(RECONFIGURED, tmp_path)
    assert all(text in output for text in ("stock is low", "disk is slow", "ValueError: odd"))


RECONFIGURED_CHILD = """
import logging.config, palm
def configure():
    logging.config.dictConfig({"version": 1, "root": {"handlers": [], "level": "INFO"}})
class Work(palm.RegisteredServer):
    def on_start(self):
        configure()
    @palm.function(process=True)
    def run(self, message):
        logging.getLogger("library" + message.decode()).warning("disk is slow")
        configure()
        self.log.warning("stock is low")
        raise ValueError("odd")
"""


def test_log_query_survives_dict_config_in_a_child_process(tmp_path: Path) -> None:
    (tmp_path / "work.py").write_text(RECONFIGURED_CHILD)
    with cluster() as made:
        made.serve(script=f"{tmp_path / 'work.py'}:Work")
        with palm.Client(made.endpoint) as client:
            list(client.map([b"1", b"2"], "work.run", errors="skip"))
            output = client.call("work._log_query", b"").decode()
    assert (output.count("disk is slow"), output.count("stock is low")) == (2, 2) and "ValueError: odd" in output


def test_main_block_is_skipped_if_a_class_is_named(tmp_path: Path) -> None:
    """It still runs if no class is named, or if the file uses `run_server`."""
    main = "class Words: pass\nif __name__ == '__main__':\n    print('main', __file__[-6:])\n"
    (tmp_path / "own.py").write_text(main)
    (tmp_path / "run.py").write_text(main + "    if False: palm.run_server(Words)\n")
    code = """
from palm.process.program import Program
for file, name in ("own.py", "Words"), ("run.py", "Words"), ("own.py", ""):
    Program(file=file, class_name=name).run().Words
"""
    assert run_python(code, tmp_path).splitlines() == ["main run.py", "main own.py"]


@pytest.mark.parametrize("target", [".", "..", "./", ".:Words"])
def test_directory_is_refused_as_a_target(target: str) -> None:
    with pytest.raises(BadRequest, match="is a directory: name a file"):
        program_of(target, ())


class Notes(RegisteredServer):
    def add(self, text: str) -> int:
        self.mark("adding")
        self.session.put("last", text.encode())
        return self.store.append(text.encode(), f"{self.message.client}-{self.message.sequence}")

    async def read(self, key: str) -> bytes | None:
        return await self.astore.get(key)


def test_server_object_has_a_store_and_a_message_in_a_unit_test() -> None:
    notes = Notes()
    changes = notes.store.watch("test-", timeout=0.01)
    assert [notes.add("ab"), notes.add("c")] == [2, 3]
    assert asyncio.run(notes.read("test-0")) == b"abc" and notes.session.get("last") == b"c"
    assert [next(changes).value, next(changes).value] == [b"ab", b"abc"]
    with pytest.raises(WaitTimeout):
        next(changes)
    with pytest.raises(StoreRefused, match="exceeds 512"):
        notes.store.put("k" * 513, b"")
    assert Notes().store.list() == []


def test_served_object_never_writes_to_the_memory_store() -> None:
    class Early(Notes):
        def __init__(self) -> None:
            self.store.put("lost", b"1")

    with pytest.raises(BadRequest, match="used its store before it was served"):
        with simulate(Early, name="early", seed=1) as sim:
            sim.client().call("early.add", "a")
