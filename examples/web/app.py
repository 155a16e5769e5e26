"""A FastAPI application that calls the Inventory server on behalf of its users.

OTEL_TRACES_EXPORTER=console uvicorn examples.web.app:app
curl -X POST -H 'X-User: ann' 'http://127.0.0.1:8000/orders/rope?count=2'
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Annotated

from fastapi import FastAPI, HTTPException, Query, Request, Response
from fastapi.responses import JSONResponse

import palm
import palm.otel
from examples.web.inventory import Inventory, Order

USER: ContextVar[str | None] = ContextVar("user", default=None)


def send_user(call: palm.ClientCall) -> None:
    """Client middleware that adds the user of the current request to every call."""
    if user := USER.get():
        call.headers["user"] = user


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    provider = palm.otel.configure("shop")  # FastAPI's own spans, if it makes any, become the parents of the calls
    async with palm.AsyncClient(name="shop", timeout=10, middleware=[send_user]) as app.state.client:
        yield
    provider.shutdown()  # exports the last spans, because uvicorn exits without running atexit handlers


app = FastAPI(lifespan=lifespan)


@app.middleware("http")
async def identify(request: Request, call_next: Callable[[Request], Awaitable[Response]]) -> Response:
    USER.set(request.headers.get("X-User"))  # a real application would check a session or a token here
    return await call_next(request)


@app.exception_handler(palm.Forbidden)
async def forbidden(request: Request, error: palm.Forbidden) -> Response:
    return JSONResponse({"detail": "sign in first"}, status_code=403)


@app.post("/orders/{item}")
async def place_order(request: Request, item: str, count: Annotated[int, Query(ge=1)] = 1) -> Order:
    client: palm.AsyncClient = request.app.state.client
    try:
        return await client.remote(Inventory.order)(item, count=count)
    except palm.HandlerFailed as error:
        if error.kind == "OutOfStock":
            raise HTTPException(409, error.text) from error
        raise


@app.get("/orders")
async def list_orders(request: Request) -> list[Order]:
    client: palm.AsyncClient = request.app.state.client
    return await client.remote(Inventory.orders)()
