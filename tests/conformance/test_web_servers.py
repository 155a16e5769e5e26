"""`serve_web(realistic=True)` against uvicorn and gunicorn."""

from __future__ import annotations

import socket
import subprocess
import sys
from contextlib import contextmanager

import httpx
import pytest

from palm.testing import Simulation
from tests.conformance import web_applications
from tests.support.users_project import ROOT

pytestmark = pytest.mark.conformance

REQUESTS = [
    *(("GET", path) for path in web_applications.RESPONSES),
    *(("GET", path) for path in ("/unknown", "/zone/Tokyo", "/zone")),
    ("HEAD", "/plain"),
    ("HEAD", "/too-short"),
]
SERVERS = {"asgi": "uvicorn --http h11 --fd {fd}", "wsgi": "gunicorn --bind fd://{fd}"}


@contextmanager
def real_client(interface, folder):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        options = SERVERS[interface].format(fd=listener.fileno()).split()
        with subprocess.Popen(
            [sys.executable, "-m", *options, f"web_applications:{interface}"],
            cwd=folder,
            # gunicorn creates a control socket in the user's home.
            env={"PYTHONPATH": str(ROOT / "tests" / "conformance"), "SHOP_FOLDER": str(folder), "HOME": str(folder)},
            pass_fds=[listener.fileno()],
        ) as server:
            url = f"http://127.0.0.1:{listener.getsockname()[1]}"
            try:
                # uvicorn closes a connection after an exception, which could hit the next request on it.
                with httpx.Client(
                    base_url=url, headers={"Connection": "close"}, timeout=120, trust_env=False
                ) as client:
                    yield client
            finally:
                (folder / "go").touch()
                server.terminate()


def outcomes_of(client, folder):
    outcomes = {}
    for method, path in REQUESTS:
        try:
            response = client.request(method, path)
        except httpx.HTTPError as error:
            outcomes[method, path] = type(error)
            continue
        outcomes[method, path] = 500 if response.status_code == 500 else (response.status_code, response.content)
        if path == "/stores-later":
            outcomes["stored before the response"] = (folder / "order").exists()
            (folder / "go").touch()
    return outcomes


@pytest.mark.parametrize("interface", SERVERS)
def test_the_simulator_answers_as_a_real_server_does(tmp_path, monkeypatch, interface):
    with Simulation() as sim:
        monkeypatch.setenv("SHOP_FOLDER", str(sim.folder))
        web = sim.serve_web(getattr(web_applications, interface), realistic=True)
        simulated = outcomes_of(web.client(raise_server_exceptions=False, timeout=120), sim.folder)
    with real_client(interface, tmp_path) as client:
        real = outcomes_of(client, tmp_path)

    if interface == "wsgi":  # gunicorn silently drops the rest, and the simulator reports that loss
        assert real["GET", "/too-long"] == (200, b"ro")
        real["GET", "/too-long"] = httpx.RemoteProtocolError
    assert simulated == real
    assert simulated["GET", "/raises-midway"] is httpx.RemoteProtocolError
    assert simulated["stored before the response"] is False
