"""The same small application for FastAPI and for Flask. Neither knows of PALM."""

import asyncio
import functools
import itertools
import socket
import time
from contextlib import asynccontextmanager

import flask
import httpx
from fastapi import BackgroundTasks, Depends, FastAPI, Request, Response
from fastapi.responses import RedirectResponse, StreamingResponse

visits = []


@functools.lru_cache
def visitors():
    return []


def current_user():
    return "nobody"


def charge():
    return httpx.post("http://bank/charges", timeout=0.1).status_code


def create_fastapi(events=None):
    events = [] if events is None else events
    in_closure = []

    @asynccontextmanager
    async def lifespan(app):
        events.append(f"{socket.gethostname()} starts")
        app.state.count = 0
        await asyncio.sleep(0.5)
        yield {"host": socket.gethostname()}
        events.append(f"{socket.gethostname()} stops")

    app = FastAPI(lifespan=lifespan)

    @app.middleware("http")
    async def add_host(request, call_next):
        response = await call_next(request)
        response.headers["X-Host"] = request.state.host
        return response

    @app.api_route("/echo/{name}", methods=["POST", "HEAD"])
    async def echo(name: str, request: Request):
        body = await request.body()
        return {"name": name, "query": request.url.query, "size": len(body), "key": request.headers.get("x-key")}

    @app.post("/login")
    def login():
        response = RedirectResponse("/me", status_code=303)
        response.set_cookie("user", "ann")
        response.set_cookie("theme", "dark")
        return response

    @app.get("/me")
    def me(request: Request):
        return request.cookies

    @app.get("/user")
    def user(name=Depends(current_user)):
        return [name]

    @app.get("/sleep")
    def sleep():
        time.sleep(10)

    @app.get("/async-sleep")
    async def async_sleep():
        await asyncio.sleep(10)

    @app.get("/blocking-sleep")
    async def blocking_sleep():
        time.sleep(10)

    @app.get("/ticks")
    def ticks(limit: int = 10**9, pause_s: float = 0):
        return StreamingResponse(_ticks(limit, pause_s))

    @app.post("/later")
    async def later(tasks: BackgroundTasks):
        tasks.add_task(time.sleep, 1)
        tasks.add_task(events.append, "done")

    @app.get("/broken")
    def broken():
        raise KeyError("price")

    @app.post("/charge")
    def pay():
        return [charge()]

    @app.post("/careful-charge")
    def pay_carefully():
        try:
            return [charge()]
        except httpx.HTTPError:
            return Response(status_code=503)

    @app.post("/visits")
    async def visit(cached=Depends(visitors)):
        app.state.count += 1
        return [app.state.count, *_count_visit(cached, in_closure)]

    return app


def create_flask(events=None):
    events = [] if events is None else events
    in_closure = []
    app = flask.Flask(__name__)
    app.config.update(TESTING=True, USER="nobody")

    @app.after_request
    def add_host(response):
        response.headers["X-Host"] = socket.gethostname()
        return response

    @app.route("/echo/<name>", methods=["POST", "HEAD"])
    def echo(name):
        request = flask.request
        query, key = request.query_string.decode(), request.headers.get("x-key")
        return {"name": name, "query": query, "size": len(request.get_data()), "key": key}

    @app.post("/upload")
    def upload():
        return [flask.request.form["title"], len(flask.request.files["photo"].read())]

    @app.post("/login")
    def login():
        response = flask.redirect("/me", 303)
        response.set_cookie("user", "ann")
        response.set_cookie("theme", "dark")
        return response

    @app.get("/me")
    def me():
        return dict(flask.request.cookies)

    @app.get("/user")
    def user():
        return [app.config["USER"]]

    @app.get("/sleep")
    def sleep():
        time.sleep(10)
        return ""

    @app.get("/async-sleep")
    async def async_sleep():
        await asyncio.sleep(10)
        return ""

    @app.get("/ticks")
    def ticks():
        return _ticks(flask.request.args.get("limit", 10**9, int), flask.request.args.get("pause_s", 0, float))

    @app.post("/later")
    def later():
        response = flask.Response()
        response.call_on_close(lambda: time.sleep(1))
        response.call_on_close(lambda: events.append("done"))
        return response

    @app.get("/broken")
    def broken():
        raise KeyError("price")

    @app.post("/charge")
    def pay():
        return [charge()]

    @app.post("/careful-charge")
    def pay_carefully():
        try:
            return [charge()]
        except httpx.HTTPError:
            return "", 503

    @app.post("/visits")
    def visit():
        app.config["COUNT"] = app.config.get("COUNT", 0) + 1
        return [app.config["COUNT"], *_count_visit(visitors(), in_closure)]

    return app


def _ticks(limit, pause_s):
    for number in itertools.islice(itertools.count(), limit):
        yield f"{number}\n"
        time.sleep(pause_s)


def _count_visit(*lists):
    for items in (visits, *lists):
        items.append(1)
        yield len(items)


def bank(environ, start_response):
    start_response("201 Created", [])
    return []


fastapi_app = create_fastapi()
flask_app = create_flask()
