"""FastAPI with a hand-written batcher, for the serving benchmarks."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import msgspec
import uvicorn
from fastapi import FastAPI, Response
from pydantic import BaseModel

from bench.models.serving_models import MAX_BATCH, Embed, load_model


class Text(BaseModel):
    text: str


class Batcher:
    """Runs the model on a thread for all waiting texts. Before a batch that is not full, it waits for `wait_s`."""

    def __init__(self, model: Embed, wait_s: float) -> None:
        self._model = model
        self._wait_s = wait_s
        self._waiting: list[tuple[str, asyncio.Future[list[float]]]] = []
        self._has_work = asyncio.Event()

    async def embed(self, text: str) -> list[float]:
        vector: asyncio.Future[list[float]] = asyncio.get_running_loop().create_future()
        self._waiting.append((text, vector))
        self._has_work.set()
        return await vector

    async def run(self) -> None:
        while await self._has_work.wait():
            if self._wait_s and len(self._waiting) < MAX_BATCH:
                await asyncio.sleep(self._wait_s)
            batch, self._waiting = self._waiting[:MAX_BATCH], self._waiting[MAX_BATCH:]
            if not self._waiting:
                self._has_work.clear()
            vectors = await asyncio.to_thread(self._model, [text for text, _ in batch])
            for (_, future), vector in zip(batch, vectors, strict=True):
                future.set_result(vector)


def serve(port: int, wait_ms: float) -> None:
    batcher = Batcher(load_model(), wait_ms / 1e3)

    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[None]:
        running = asyncio.create_task(batcher.run())
        yield
        running.cancel()

    app = FastAPI(lifespan=lifespan)

    @app.post("/embed")
    async def embed(body: Text) -> Response:  # FastAPI would validate a returned list, which is slower
        return Response(msgspec.json.encode(await batcher.embed(body.text)), media_type="application/json")

    uvicorn.run(app, host="127.0.0.1", port=port, loop="uvloop", http="httptools", access_log=False)
