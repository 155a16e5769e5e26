"""The server's frames appear in a failed call's traceback, and hide nothing that the caller would otherwise see."""

from __future__ import annotations

import asyncio
import gc
import pickle
import sys
import traceback
import weakref
from dataclasses import dataclass

import pytest

import palm
from palm.testing import simulate

SOURCE_LINE = 'return {}["shelf"]'


class Stock(palm.RegisteredServer):
    def count(self, item: int) -> int:
        return {}["shelf"]

    def find(self, item: int) -> int:
        raise palm.ApplicationError("no such item")


async def read_stream(client):
    return [result async for result in client.stream("stock.count", 1)]


RAISING_FORMS = {
    "call": lambda client: client.call("stock.count", 1),
    "application error": lambda client: client.call("stock.find", 1),
    "stream": lambda client: list(client.stream("stock.count", 1)),
    "job": lambda client: list(client.map([1, 2], "stock.count")),
    "task": lambda client: client.enqueue("stock.count", 1).result(),
}
ASYNC_FORMS = {
    "call": lambda client: client.call("stock.count", 1),
    "stream": read_stream,
    "gather": lambda client: asyncio.gather(client.call("stock.count", 1)),
    "wait_for": lambda client: asyncio.wait_for(client.call("stock.count", 1), 60),
}


def error_of(form, client) -> palm.HandlerFailed:
    try:
        form(client)
    except palm.HandlerFailed as error:
        return error
    raise AssertionError("nothing has failed")


@pytest.mark.parametrize("form", ["call", "stream", "job", "task"])
def test_innermost_cause_has_the_errors_text_and_only_its_note_has_the_source(sim, form):
    sim.serve(Stock)
    original = error_of(RAISING_FORMS[form], sim.client())
    for error in original, pickle.loads(pickle.dumps(original)):
        cause = error.__cause__
        assert cause.__cause__ is None and cause.__context__ is None
        assert str(cause) == str(error) and "\n" not in str(cause) and SOURCE_LINE not in repr(cause)
        assert SOURCE_LINE in cause.__notes__[0]
        assert pickle.loads(pickle.dumps(cause)).__context__ is None


@pytest.mark.parametrize("form", RAISING_FORMS)
def test_traceback_shows_the_exception_that_was_being_handled(sim, capsys, form):
    sim.serve(Stock)
    try:
        raise OSError("cache is unreadable")
    except OSError:
        error = error_of(RAISING_FORMS[form], sim.client())
    sys.__excepthook__(type(error), error, error.__traceback__)
    for printed in capsys.readouterr().err, "".join(traceback.format_exception(error)):
        assert printed.count("OSError: cache is unreadable") == 1
        assert error.remote_traceback.rstrip() in printed


@pytest.mark.parametrize("form", ASYNC_FORMS)
def test_logged_traceback_of_an_awaited_call_shows_the_exception_that_was_being_handled(sim, form):
    async def logged() -> str:
        try:
            raise OSError("cache is unreadable")
        except OSError:
            with pytest.raises(palm.HandlerFailed) as caught:
                await ASYNC_FORMS[form](client)
        return "".join(traceback.format_exception(caught.value))

    sim.serve(Stock)
    client = sim.async_client()
    printed = sim.complete(logged())
    assert "OSError: cache is unreadable" in printed and SOURCE_LINE in printed


def test_cause_can_be_printed_if_it_was_unpickled_without_its_constructor():
    """tblib restores exceptions in this way for Dask, and for Django's parallel tests."""
    original = palm.HandlerFailed(kind="KeyError", text="", remote_traceback="the server's frames").__cause__
    cause = type(original).__new__(type(original))
    vars(cause).update(vars(original))
    cause.__context__ = OSError("cache is unreadable")
    printed = "".join(traceback.format_exception(cause))
    assert "OSError: cache is unreadable" in printed and "the server's frames" in printed


def test_error_is_freed_without_the_garbage_collector():
    gc.disable()
    try:
        error = weakref.ref(palm.HandlerFailed(kind="KeyError", text="", remote_traceback="frames"))
        assert error() is None
    finally:
        gc.enable()


class Words(palm.RegisteredServer):
    def word(self, number: int) -> str:
        return "seven"


@pytest.mark.parametrize("errors", ["yield", "skip"])
def test_undecodable_result_leaves_the_traceback_of_the_callers_own_exception(errors) -> None:
    with simulate(Words, name="words", seed=1) as sim:
        client = sim.client()
        try:
            raise ConnectionError("the primary is down")
        except ConnectionError as own:
            list(client.submit(client.job([1], "words.word", returns=int, errors=errors)))
            assert own.__traceback__ is not None


class Shelves(palm.RegisteredServer):
    def find(self, number: int) -> dict[str, int]:
        return {"number": number}


@dataclass
class Shelf:
    number: int

    def __post_init__(self) -> None:
        raise ValueError("no such shelf")


def test_raised_error_for_an_undecodable_result_has_the_frames_of_its_cause(sim) -> None:
    sim.serve(Shelves)
    with pytest.raises(palm.MessageFailed) as caught:
        list(sim.client().map([1], "shelves.find", returns=Shelf))
    assert traceback.extract_tb(caught.value.__cause__.__traceback__)
