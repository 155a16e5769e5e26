"""Tests the FastAPI front and the server together in the simulator: `pytest examples/chat`."""

import asyncio
import json
import time

import httpx
import pytest

import palm
from examples.chat.chat import Chat
from examples.chat.front import MAX_DOCUMENT_BYTES, app


class Echo:
    """A fake model that repeats the question, one word every 0.2 s."""

    def pieces(self, question):
        for word in question.split():
            time.sleep({"slowly": 60, "thinking": 3}.get(word, 0.2))
            if word == "rude":
                raise palm.ApplicationError("please be polite", status=422)
            if word == "bug":
                raise KeyError("a secret")
            yield f"{word} "


class Small(Chat):
    def load(self):
        return Echo()

    def on_start(self):
        time.sleep(10)  # stands in for loading the model, because no simulated time passes in `__init__`


@pytest.fixture
def web(sim):
    sim.serve(Small, name="chat")
    sim.run(11)
    return sim.serve_web(app)


def events_of(response):
    for line in response.iter_lines():
        if line not in ("", "data: [DONE]"):
            yield json.loads(line.removeprefix("data: "))


def test_front_is_ready_only_while_a_model_is_loaded(sim):
    http = sim.serve_web(app).client()
    assert http.get("/ready").status_code == 503
    sim.serve(Small, name="chat")
    assert http.get("/ready").status_code == 503
    assert http.get("/tokens", params={"question": "hello"}).status_code == 503
    sim.run(11)
    assert http.get("/ready").status_code == 200
    sim.drain("chat[0]")
    sim.run(1)
    assert http.get("/ready").status_code == 503


def test_upload_and_form_field_reach_the_model(web):
    def ask(document):
        return web.client().post("/ask", data={"question": "Who?"}, files={"document": document})

    assert ask(b"Yours, Ann").json() == {"answer": "Yours, Ann Who? "}
    assert ask(b"x" * (MAX_DOCUMENT_BYTES + 1)).status_code == 413


def test_tokens_arrive_as_they_are_generated(sim, web):
    with web.client().stream("GET", "/tokens", params={"question": "one two three"}) as response:
        assert response.headers["content-type"].startswith("text/event-stream")
        assert response.headers["x-accel-buffering"] == "no"
        arrivals = {}
        for event in events_of(response):
            arrivals[event["text"]] = sim.now
    assert list(arrivals) == ["one ", "two ", "three ", ""]
    assert arrivals["three "] - arrivals["one "] > 0.3


def test_readers_do_not_wait_for_each_other(sim, web):
    async def read_together():
        async with web.async_client() as http:
            return await asyncio.gather(*(http.get("/tokens", params={"question": "word " * 20}) for _ in range(3)))

    began = sim.now
    assert all(response.text.endswith("[DONE]\n\n") for response in sim.complete(read_together()))
    assert sim.now - began < 6


def test_model_stops_when_the_reader_leaves(sim, web):
    with web.client().stream("GET", "/tokens", params={"question": "word " * 100}) as response:
        next(events_of(response))
    sim.run(2)
    assert sim.client().call("chat._stats", b"", returns=dict)["in_flight"] == 1  # this call


@pytest.mark.parametrize("route", ["/ask", "/tokens", "/v1/chat/completions"])
def test_model_stops_when_the_caller_leaves_before_the_response_begins(sim, web, route):
    question = "thinking " + "word " * 100
    request = {
        "/ask": {"data": {"question": question}, "files": {"document": b""}},
        "/tokens": {"params": {"question": question}},
        "/v1/chat/completions": {"json": {"model": "small", "messages": [{"role": "user", "content": question}]}},
    }[route]
    with pytest.raises(httpx.TimeoutException):
        web.client(timeout=1).request("GET" if route == "/tokens" else "POST", route, **request)
    sim.run(3)
    assert sim.client().call("chat._stats", b"", returns=dict)["in_flight"] == 1  # this call


def test_request_that_waits_for_a_slot_never_runs_if_its_caller_leaves(sim, web):
    client = sim.client()
    others = [client.stream("chat.answer", "word " * 20) for _ in range(4)]
    with pytest.raises(httpx.TimeoutException):
        web.client(timeout=1).get("/tokens", params={"question": "slowly"})
    assert [len(list(pieces)) for pieces in others] == [20] * 4
    assert client.call("chat._stats", b"", returns=dict)["in_flight"] == 1


@pytest.mark.parametrize(
    ("question", "status", "message"),
    [("rude", 422, "please be polite"), ("bug", 502, "HandlerFailed"), ("slowly", 504, "WaitTimeout")],
)
def test_error_is_a_status_before_the_first_token_and_an_event_after_it(web, question, status, message):
    http, error = web.client(timeout=60), {"error": {"message": message}}
    response = http.get("/tokens", params={"question": question})
    assert (response.status_code, response.json()) == (status, error)
    first, last = events_of(http.get("/tokens", params={"question": f"so {question}"}))
    assert (first["text"], last) == ("so ", error)


def test_completion_has_openais_format(web):
    request = {"model": "small", "messages": [{"role": "user", "content": "one two"}], "temperature": 0}
    http = web.client()
    [choice] = http.post("/v1/chat/completions", json=request).json()["choices"]
    assert choice["message"] == {"role": "assistant", "content": "one two "}
    chunks = events_of(http.post("/v1/chat/completions", json=request | {"stream": True}))
    choices = [chunk["choices"][0] for chunk in chunks]
    assert [choice["delta"]["content"] for choice in choices] == ["one ", "two ", ""]
    assert choices[-1]["finish_reason"] == "stop"


def test_content_may_be_a_list_of_text_parts(web):
    def complete(*contents):
        messages = [{"role": "user", "content": content} for content in contents]
        return web.client().post("/v1/chat/completions", json={"model": "small", "messages": messages})

    parts = [{"type": "text", "text": "one"}, {"type": "text", "text": "two"}]
    [choice] = complete(parts, None, "three").json()["choices"]
    assert choice["message"]["content"] == "one two three "
    refusal = complete([{"type": "image_url", "image_url": {"url": "data:,"}}])
    assert refusal.status_code == 400
    assert refusal.json()["error"]["message"] == "this model reads only text, not 'image_url' parts"
