"""A FastAPI application that responds at once and leaves the slow work to background tasks.

PALM_JOURNAL=sqlite:///shop.db uvicorn examples.tasks.app:app
curl http://127.0.0.1:8000/orders --json '{"number": 7, "item": "rope", "cents": 1250}'
curl http://127.0.0.1:8000/orders/7/receipt

An accepted order gets its receipt even if this process or the worker is killed.
"""

from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager

from fastapi import FastAPI, HTTPException, Request, Response

import palm
from examples.tasks.receipts import Order, Receipts


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    # Unlike `async with client`, this does not connect to the cluster. Tasks need only the journal.
    async with aclosing(palm.AsyncClient(name="shop")) as app.state.client:
        await app.state.client.every("0 3 * * *", Receipts.clean, timezone="Europe/Madrid")
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/orders", status_code=202)
async def place_order(request: Request, response: Response, order: Order) -> dict[str, str]:
    client: palm.AsyncClient = request.app.state.client
    # A browser that sends the order again gets the same task.
    task = await client.enqueue(Receipts.render, order, id=f"receipt-{order.number}")
    response.headers["Location"] = f"/orders/{order.number}/receipt"
    return {"task": task.id}


@app.get("/orders/{number}/receipt")
async def get_receipt(request: Request, number: int) -> dict[str, str]:
    client: palm.AsyncClient = request.app.state.client
    task = client.task(f"receipt-{number}")
    try:
        state = await task.state
    except palm.NoSuchTask:
        raise HTTPException(404, "there is no such order") from None
    return {"state": state, "receipt": await task.result(returns=str)} if state == "done" else {"state": state}
