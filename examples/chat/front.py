"""A FastAPI front for chat.py, with what `palm gateway` lacks: uploads, server-sent events and OpenAI's API.

pip install fastapi uvicorn python-multipart
uvicorn examples.chat.front:app
curl http://127.0.0.1:8000/ask -F question='Who wrote this?' -F document=@letter.txt
"""

import asyncio
import json
import time
from contextlib import aclosing, asynccontextmanager
from functools import partial
from uuid import uuid4

from fastapi import Body, FastAPI, Form, HTTPException, Request, UploadFile
from fastapi.responses import JSONResponse, StreamingResponse
from pydantic import BaseModel

import palm

MAX_DOCUMENT_BYTES = 16_000
STATUSES = {palm.Overloaded: 503, palm.NoSuchServer: 503, palm.WaitTimeout: 504, palm.PayloadTooLarge: 413}


class Part(BaseModel):
    type: str
    text: str = ""


class Message(BaseModel):
    content: str | list[Part] | None = None  # None in an assistant's call of a tool

    def text(self) -> str:
        if not isinstance(self.content, list):
            return self.content or ""
        for part in self.content:
            if part.type != "text":
                raise palm.ApplicationError(f"this model reads only text, not {part.type!r:.50} parts", status=400)
        return "\n".join(part.text for part in self.content)


@asynccontextmanager
async def lifespan(app: FastAPI):
    async with palm.AsyncClient(timeout=30, ready_timeout=2) as app.state.client:
        yield


app = FastAPI(lifespan=lifespan)


@app.exception_handler(palm.PalmError)
@app.exception_handler(palm.ApplicationError)
async def on_error(request, error: Exception) -> JSONResponse:
    if isinstance(error, palm.ApplicationError):  # the only text that is meant for the public
        return JSONResponse({"error": {"message": error.text}}, error.status)
    status = next((status for kind, status in STATUSES.items() if isinstance(error, kind)), 502)
    return JSONResponse({"error": {"message": type(error).__name__}}, status)


@app.get("/ready")
async def ready() -> None:
    """Succeed once the model is loaded, because a worker registers only after its `__init__`."""
    if not any(worker.server == "chat" and not worker.draining for worker in await app.state.client.instances()):
        raise HTTPException(503, "the model is not loaded")


@app.post("/ask")
async def ask(request: Request, document: UploadFile, question: str = Form()) -> dict[str, str]:
    content = await document.read(MAX_DOCUMENT_BYTES + 1)
    if len(content) > MAX_DOCUMENT_BYTES:
        raise HTTPException(413, f"the document has over {MAX_DOCUMENT_BYTES} bytes")
    return {"answer": await whole_answer(request, f"{content.decode(errors='replace')}\n\n{question}")}


@app.get("/tokens")
async def tokens(request: Request, question: str) -> StreamingResponse:
    return await streamed_answer(request, question, lambda text, reason: {"text": text, "finish_reason": reason})


@app.post("/v1/chat/completions")
async def complete(
    request: Request, model: str = Body(), messages: list[Message] = Body(min_length=1), stream: bool = Body(False)
):
    common = {"id": f"chatcmpl-{uuid4().hex}", "created": int(time.time()), "model": model}

    def completion(kind: str, field: str, text: str, finish_reason: str | None) -> dict:
        choice = {"index": 0, field: {"role": "assistant", "content": text}, "finish_reason": finish_reason}
        return common | {"object": kind, "choices": [choice]}

    question = "\n\n".join(message.text() for message in messages)
    if stream:
        return await streamed_answer(request, question, partial(completion, "chat.completion.chunk", "delta"))
    return completion("chat.completion", "message", await whole_answer(request, question), "stop")


async def whole_answer(request: Request, question: str) -> str:
    async def join() -> str:
        return "".join([piece async for piece in pieces])

    async with aclosing(app.state.client.stream("chat.answer", question, returns=str)) as pieces:
        return await unless_caller_leaves(request, join())


async def streamed_answer(request: Request, question: str, as_event) -> StreamingResponse:
    pieces = app.state.client.stream("chat.answer", question, returns=str)
    try:
        # Until the response begins, an error can still set its status.
        first = await unless_caller_leaves(request, anext(pieces, ""))
    except BaseException:
        await pieces.aclose()
        raise

    async def events():
        try:
            yield f"data: {json.dumps(as_event(first, None))}\n\n"
            async for piece in pieces:
                yield f"data: {json.dumps(as_event(piece, None))}\n\n"
            yield f"data: {json.dumps(as_event('', 'stop'))}\n\ndata: [DONE]\n\n"
        except palm.PalmError as error:
            yield f"data: {(await on_error(None, error)).body.decode()}\n\n"

    return EventResponse(events(), pieces)


class EventResponse(StreamingResponse):
    """Server-sent events that stop the model however they end. FastAPI drops a generator without closing it."""

    def __init__(self, events, pieces) -> None:
        # Without this header, nginx collects the tokens in its buffer.
        super().__init__(events, media_type="text/event-stream", headers={"X-Accel-Buffering": "no"})
        self.pieces = pieces

    async def __call__(self, scope, receive, send) -> None:
        async with aclosing(self.pieces):
            await super().__call__(scope, receive, send)


async def unless_caller_leaves(request: Request, awaitable):
    """Await something, but give up if the caller disconnects. FastAPI itself lets a handler run to its end."""

    async def wait_for_disconnect() -> None:
        while (await request.receive())["type"] != "http.disconnect":
            pass

    work, leaving = asyncio.ensure_future(awaitable), asyncio.create_task(wait_for_disconnect())
    try:
        await asyncio.wait([work, leaving], return_when=asyncio.FIRST_COMPLETED)
    finally:
        work.cancel()
        leaving.cancel()
        await asyncio.wait([work, leaving])
    if work.cancelled():
        raise HTTPException(499, "the caller has left")
    return work.result()
