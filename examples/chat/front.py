"""A FastAPI front for chat.py, with what `palm gateway` lacks: uploads, server-sent events and OpenAI's API.

pip install fastapi uvicorn python-multipart
uvicorn examples.chat.front:app
curl http://127.0.0.1:8000/ask -F question='Who wrote this?' -F document=@letter.txt
"""

import json
import time
from contextlib import aclosing, asynccontextmanager
from functools import partial
from uuid import uuid4

from fastapi import Body, FastAPI, Form, HTTPException, UploadFile
from fastapi.responses import JSONResponse, StreamingResponse
from pydantic import BaseModel

import palm

MAX_DOCUMENT_BYTES = 16_000
STATUSES = {palm.Overloaded: 503, palm.NoSuchServer: 503, palm.WaitTimeout: 504, palm.PayloadTooLarge: 413}


class Message(BaseModel):
    content: str


@asynccontextmanager
async def lifespan(app: FastAPI):
    async with palm.AsyncClient(timeout=30, ready_timeout=2) as app.state.client:
        yield


app = FastAPI(lifespan=lifespan)


@app.exception_handler(palm.PalmError)
async def on_error(request, error: palm.PalmError) -> JSONResponse:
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
async def ask(document: UploadFile, question: str = Form()) -> dict[str, str]:
    content = await document.read(MAX_DOCUMENT_BYTES + 1)
    if len(content) > MAX_DOCUMENT_BYTES:
        raise HTTPException(413, f"the document has over {MAX_DOCUMENT_BYTES} bytes")
    return {"answer": await whole_answer(f"{content.decode(errors='replace')}\n\n{question}")}


@app.get("/tokens")
async def tokens(question: str) -> StreamingResponse:
    return await streamed_answer(question, lambda text, finish_reason: {"text": text, "finish_reason": finish_reason})


@app.post("/v1/chat/completions")
async def complete(model: str = Body(), messages: list[Message] = Body(min_length=1), stream: bool = Body(False)):
    common = {"id": f"chatcmpl-{uuid4().hex}", "created": int(time.time()), "model": model}

    def completion(kind: str, field: str, text: str, finish_reason: str | None) -> dict:
        choice = {"index": 0, field: {"role": "assistant", "content": text}, "finish_reason": finish_reason}
        return common | {"object": kind, "choices": [choice]}

    question = "\n\n".join(message.content for message in messages)
    if stream:
        return await streamed_answer(question, partial(completion, "chat.completion.chunk", "delta"))
    return completion("chat.completion", "message", await whole_answer(question), "stop")


async def whole_answer(question: str) -> str:
    return "".join([piece async for piece in app.state.client.stream("chat.answer", question, returns=str)])


async def streamed_answer(question: str, as_event) -> StreamingResponse:
    pieces = app.state.client.stream("chat.answer", question, returns=str)
    first = await anext(pieces, "")  # until the response begins, an error can still set its status

    async def events():
        async with aclosing(pieces):  # stops the model if the reader disconnects
            try:
                yield f"data: {json.dumps(as_event(first, None))}\n\n"
                async for piece in pieces:
                    yield f"data: {json.dumps(as_event(piece, None))}\n\n"
                yield f"data: {json.dumps(as_event('', 'stop'))}\n\ndata: [DONE]\n\n"
            except palm.PalmError as error:
                yield f"data: {(await on_error(None, error)).body.decode()}\n\n"

    return StreamingResponse(events(), media_type="text/event-stream")
