"""Requests can wait for a lock that a library has created on import, as in Dramatiq's first send."""

from __future__ import annotations

import asyncio
import sys
import threading
from importlib import import_module

import httpx
import pytest

from palm.testing import Simulation

LIBRARY = """
import threading, time

lock = threading.Lock()

class Broker:
    lock = threading.Lock()

def send(holder):
    with holder.lock:
        time.sleep(1)
"""


@pytest.fixture(params=["module", "class"])
def library(request, tmp_path, monkeypatch):
    """An application that holds a library's lock for a second, and the module or class that has the lock."""
    name = f"locking_{tmp_path.name}"
    (folder := tmp_path / "site-packages").mkdir()
    (folder / f"{name}.py").write_text(LIBRARY)
    monkeypatch.syspath_prepend(folder)
    module = import_module(name)
    holder = module if request.param == "module" else module.Broker

    def app(environ, start_response):
        module.send(holder)
        start_response("200 OK", [])
        return []

    yield app, holder
    del sys.modules[name]


@pytest.mark.parametrize("instances", [1, 2])
def test_two_requests_take_the_lock_in_turn(library, instances):
    app, holder = library
    with Simulation() as sim:
        web = sim.serve_web(app, instances=instances).async_client()

        async def send():
            return await asyncio.gather(web.post("/"), web.post("/"))

        assert [response.status_code for response in sim.complete(send())] == [200, 200]
        assert sim.now > 2
    assert type(holder.lock) is type(threading.Lock())


@pytest.mark.parametrize("is_killed", [False, True])
def test_the_lock_is_free_after_a_simulation_that_ends_while_it_is_held(library, is_killed):
    app, holder = library
    with Simulation() as sim:
        web = sim.serve_web(app).client(timeout=0.5)
        with pytest.raises(httpx.TimeoutException):
            web.post("/")
        assert holder.lock.locked()
        if is_killed:
            sim.crash("web[0]")
    assert not holder.lock.locked()
