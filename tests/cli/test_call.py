"""`palm call` against a real cluster."""

from __future__ import annotations

import base64
import json
import re

import pytest

from palm.cli.main import main
from palm.client.connection import REGISTRY_S
from tests.support.cluster import Cluster, cluster, palm
from tests.support.etcd import free_ports


def test_call_prints_the_result_and_nothing_else(letters: Cluster) -> None:
    """The result's bytes go to stdout unchanged."""
    completed = letters.palm("call", "letters.shout", "hello")
    assert (completed.returncode, completed.stdout, completed.stderr) == (0, b"HELLO", b"")


@pytest.mark.parametrize("text", ["-1,5", "-help me", "--json"])
def test_message_may_start_with_a_dash(letters: Cluster, text: str) -> None:
    """An argument that is not an option is the message, and so is anything after `--`."""
    fragments = ("--", text) if text == "--json" else (text,)
    assert palm("call", "--etcd", letters.endpoint, "letters.echo", *fragments).stdout == text.encode()


def test_call_takes_several_stages(letters: Cluster) -> None:
    """`first.f,second.g` is a chained route."""
    assert letters.palm("call", "letters.shout,letters.echo", "hello").stdout == b"HELLO"


def test_call_reads_the_message_from_stdin(letters: Cluster) -> None:
    """`-` means stdin, which may contain binary data."""
    assert letters.palm("call", "letters.echo", "-", stdin=b"\xff\x00\n").stdout == b"\xff\x00\n"


def test_call_prints_one_object_with_json(letters: Cluster) -> None:
    """The object has the route, the result as text, and the duration."""
    value = json.loads(letters.palm("call", "letters.shout", "hello", "--json").stdout)
    assert value.pop("seconds") > 0
    assert value == {"route": ["letters.shout"], "result": {"text": "HELLO"}}


def test_call_with_json_encodes_binary_results_in_base64(letters: Cluster) -> None:
    value = json.loads(letters.palm("call", "letters.echo", "-", "--json", stdin=b"\xff").stdout)
    assert value["result"] == {"base64": base64.b64encode(b"\xff").decode()}


@pytest.mark.parametrize(
    ("arguments", "fragments"),
    [
        (("letters.shot", "x"), ["'letters' has no function 'shot'", "did you mean 'shout'?", "echo"]),
        (("leters.shout", "x", "--wait", "1"), ["'leters'", "did you mean 'letters'?", "palm run"]),
        (("letters.fail", "x"), ["letters.fail raised KeyError: 'x'", "instance"]),
        (("letters.text", "x"), ["'text' of server 'letters' returned str, but bytes are needed"]),
        (("letters.doze", "30", "--timeout", "1.2"), ["no answer from letters.doze within 1.2 s", "busy in doze"]),
    ],
)
def test_call_error_is_one_line(letters: Cluster, arguments: tuple[str, ...], fragments: list[str]) -> None:
    """The cause and fix go to stderr, stdout stays empty, and the exit code is 1."""
    completed = letters.palm("call", *arguments)
    output = completed.stderr.decode()
    assert (completed.returncode, completed.stdout, output.count("\n")) == (1, b"", 1)
    assert output.startswith("palm call: ") and all(fragment in output for fragment in fragments), output


def test_debug_shows_the_remote_traceback(letters: Cluster) -> None:
    """The traceback names the handler's own file."""
    output = letters.palm("call", "letters.fail", "x", "--debug").stderr.decode()
    assert "grpc" not in output, "gRPC's debug logs must stay hidden"
    assert "letters.py" in output and "raise KeyError" in output


@pytest.mark.parametrize(
    "arguments",
    [("letters", "x"), ("letters.echo",), ("letters.echo", "x", "--timeout", "soon"), ("a.b.c", "x"), ("l/r.f", "x")],
)
def test_invalid_command_line_exits_with_2(arguments: tuple[str, ...], capsys: pytest.CaptureFixture[str]) -> None:
    """The registry is not contacted, and no traceback is shown."""
    with pytest.raises(SystemExit, match="^2$"):
        main(["call", *arguments])
    errors = capsys.readouterr().err
    assert "usage: palm call" in errors and "Traceback" not in errors


def test_missing_registry_is_reported_within_the_timeout() -> None:
    """The error names the endpoint, the timeout and the fix."""
    endpoint = f"127.0.0.1:{free_ports(1)[0]}"
    completed = palm("call", "letters.echo", "x", "--timeout", "1", "--etcd", endpoint)
    output = completed.stderr.decode()
    assert (completed.returncode, output.count("\n")) == (1, 1)
    assert endpoint in output and "palm run" in output
    [tried_s] = re.findall(r"within ([\d.]+) s", output)
    assert float(tried_s) < REGISTRY_S, "--timeout did not limit the wait for the registry"


def test_call_can_start_before_its_server() -> None:
    with cluster() as real_cluster:
        call = real_cluster.start("call", "letters.shout", "early", "--wait", "60")
        real_cluster.serve()
        assert call.wait() == 0
        assert call.output == "EARLY"
