"""Runs the front of examples/chat under uvicorn, with a real worker and the `openai` client."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import httpx
import openai
import pytest

from palm.testbed.etcd import Ports
from tests.support.cluster import START_S, cluster, wait_until

ROOT = Path(__file__).parents[2]

WORKER = """
import pathlib, sys, time
sys.path.insert(0, {root!r})
from examples.chat import chat, test_front

class Loading(chat.Chat):
    def load(self):
        print("loading", flush=True)
        while not pathlib.Path(__file__).with_name("weights").exists():
            time.sleep(0.05)
        return test_front.Echo()
"""

FRONT = """
import os, sys, uvicorn
sys.path.insert(0, {root!r})
os.environ["PALM_ETCD"] = sys.argv[-1]
uvicorn.run("examples.chat.front:app", port=int(sys.argv[1]))
"""


def test_front_serves_the_openai_client_once_the_model_has_loaded(tmp_path: Path) -> None:
    for name, source in ("worker.py", WORKER), ("serve_front.py", FRONT):
        (tmp_path / name).write_text(source.format(root=str(ROOT)))
    with cluster() as made, closing(Ports(1)) as ports:
        url = f"http://127.0.0.1:{ports.numbers[0]}"
        worker = made.start("run", f"{tmp_path / 'worker.py'}:Loading", "--name", "chat")
        made.start(str(ports.numbers[0]), script=str(tmp_path / "serve_front.py"), fresh=True).wait_for("running on")
        worker.wait_for("loading")
        direct = openai.DefaultHttpxClient(trust_env=False)  # no proxy
        with (
            httpx.Client(base_url=url, timeout=START_S, trust_env=False) as http,
            openai.OpenAI(base_url=f"{url}/v1", api_key="unused", max_retries=0, http_client=direct) as client,
        ):
            assert http.get("/ready").status_code == 503
            (tmp_path / "weights").touch()
            wait_until(lambda: http.get("/ready").is_success, START_S, lambda: worker.output)

            answer = http.post("/ask", data={"question": "Who?"}, files={"document": b"Ann"})
            assert answer.json() == {"answer": "Ann Who? "}
            check_completions(client)


def check_completions(client: openai.OpenAI) -> None:
    def ask(question: str | list[dict], **options: bool):
        return client.chat.completions.create(model="m", messages=[{"role": "user", "content": question}], **options)

    assert ask("one two").choices[0].message.content == "one two "
    assert [chunk.choices[0].delta.content for chunk in ask("one two", stream=True)] == ["one ", "two ", ""]
    assert ask([{"type": "text", "text": "one"}]).choices[0].message.content == "one "
    with pytest.raises(openai.UnprocessableEntityError, match="please be polite"):
        ask("rude", stream=True)
    with pytest.raises(openai.APIError, match="HandlerFailed"):
        list(ask("one bug", stream=True))
