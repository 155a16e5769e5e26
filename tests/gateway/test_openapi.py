"""`openapi-python-client` generates a working client from `/openapi.json`."""

from __future__ import annotations

import importlib
import io
import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.gateway.conftest import Served


@pytest.mark.long
def test_generated_client_calls_functions(served: Served, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """It runs a call, a job and a stream, and parses an error."""
    (tmp_path / "config.json").write_text('{"post_hooks": []}')
    command = [sys.executable, "-m", "openapi_python_client", "generate", "--url", f"{served.url}/openapi.json"]
    options = ["--meta", "none", "--config", "config.json", "--output-path", "generated"]
    done = subprocess.run([*command, *options], cwd=tmp_path, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0 and "WARNING" not in done.stdout + done.stderr, done.stdout + done.stderr
    monkeypatch.syspath_prepend(tmp_path)
    call, job, stream, instances = (
        importlib.import_module(f"generated.api.default.{name}") for name in ("call", "job", "stream", "list_instances")
    )
    file = importlib.import_module("generated.types").File

    with importlib.import_module("generated").Client(served.url, httpx_args={"trust_env": False}) as client:
        assert call.sync("letters.shout", client=client, body=file(io.BytesIO(b"ab"))).payload.read() == b"AB"
        problem = call.sync("letters.fail", client=client, body=file(io.BytesIO(b"ab")), palm_timeout=30)
        assert (problem.status, problem.error) == (500, "HandlerFailed")
        lines = job.sync("letters.shout", client=client, body=["a", {"b": 1}], ordered=True).splitlines()
        assert [json.loads(line)["text"].replace(" ", "") for line in lines] == ["A", '{"B":1}']
        assert json.loads(stream.sync("letters.shout", client=client, body=file(io.BytesIO(b"a")))) == {"text": "A"}
        assert [instance["server"] for instance in instances.sync(client=client)] == ["letters"]
        shout = importlib.import_module("generated.api.default.call_letters_shout")
        assert shout.sync(client=client, body=file(io.BytesIO(b"ab"))).payload.read() == b"AB"
