"""An application inside middleware is served like a bare one, and each process has its own state of it.

The text of a test's module decides which globals are shared, so each case has its own modules.
"""

from __future__ import annotations

import itertools
import re

import pytest

from tests.support.users_project import command

WRAPPERS = """
import functools

from sentry_sdk.integrations.asgi import SentryAsgiMiddleware
from sentry_sdk.integrations.wsgi import SentryWsgiMiddleware
from werkzeug.middleware.proxy_fix import ProxyFix

def coroutine_function(app):
    async def wrapper(scope, receive, send):
        await app(scope, receive, send)
    return wrapper

def asgi_function(app):
    return lambda request, read, write: app(request, read, write)

def wsgi_function(app):
    return lambda env, respond: app(env, respond)

def decorator(app):
    return functools.wraps(app, updated=())(lambda *args: app(*args))
"""

STARLETTE = """
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

def create_app():
    in_closure = []
    async def visit(request):
        return JSONResponse(count(app.state.visits, in_closure, in_module))
    app = Starlette(routes=[Route("/", visit)])
    app.state.visits = []
    return app
"""

FLASK = """
from flask import Flask

def create_app():
    app, in_closure = Flask(__name__), []
    app.config["VISITS"] = []
    app.add_url_rule("/", "visit", lambda: count(app.config["VISITS"], in_closure, in_module))
    return app
"""

SHOP = """
from wrappers import {wrapper}
{framework}
in_module = []

def count(*lists):
    return [visits.append(1) or len(visits) for visits in lists]

app = create_app()
application = {wrapper}(app)

def create_application():
    return {wrapper}(create_app())
"""

TEST = """
from palm.testing import explore
from shop_{name} import app, application, create_app, create_application
from wrappers import {wrapper}

@explore(budget_s=0.001, faults=[])
def test_{name}(sim):
    web = sim.serve_web({expression}, instances=2, realistic=True).client()
    counts = [web.get("/").json() for _ in range(4)]
    assert all(in_state == in_closure == in_module < 4 for in_state, in_closure, in_module in counts)
"""

DEFAULT_TEST = """
from palm.testing import explore
from shop import create_app
from wrappers import wsgi_function

@explore(budget_s=0.001, faults=[])
def test_visits(sim):
    web = sim.serve_web(wsgi_function(create_app()), instances=2).client()
    assert [web.get("/").json()[2] for _ in range(3)] == [1, 2, 3]
"""

FRAMEWORKS = {
    **dict.fromkeys(["SentryAsgiMiddleware", "coroutine_function", "asgi_function", "decorator"], STARLETTE),
    **dict.fromkeys(["SentryWsgiMiddleware", "ProxyFix", "wsgi_function"], FLASK),
}
EXPRESSIONS = ["application", "create_application()", "{wrapper}(app)", "{wrapper}(create_app())"]


@pytest.mark.long
def test_each_process_has_its_own_state_however_the_application_is_wrapped(tmp_path):
    (tmp_path / "wrappers.py").write_text(WRAPPERS)
    for wrapper, (number, expression) in itertools.product(FRAMEWORKS, enumerate(EXPRESSIONS)):
        names = {"name": f"{wrapper}_{number}", "wrapper": wrapper}
        (tmp_path / f"shop_{wrapper}_{number}.py").write_text(SHOP.format(framework=FRAMEWORKS[wrapper], **names))
        (tmp_path / f"test_{wrapper}_{number}.py").write_text(
            TEST.format(expression=expression.format(**names), **names)
        )
    output = command(tmp_path, "pytest -q --tb=no").stdout
    assert re.findall(r"^FAILED .*", output, re.MULTILINE) == []
    assert f"{len(FRAMEWORKS) * len(EXPRESSIONS)} passed" in output


def test_without_realistic_a_wrapped_factory_shares_its_globals_and_a_note_says_so(tmp_path):
    (tmp_path / "wrappers.py").write_text(WRAPPERS)
    (tmp_path / "shop.py").write_text(SHOP.format(framework=FLASK, wrapper="wsgi_function"))
    (tmp_path / "test_shop.py").write_text(DEFAULT_TEST)
    ended = command(tmp_path, "pytest")
    assert ended.returncode == 0 and "the application changed `shop.in_module`" in ended.stdout, ended.stdout
