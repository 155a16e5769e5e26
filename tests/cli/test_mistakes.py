"""Each misuse of `run_server` gives one line with the fix, and exit code 2."""

from __future__ import annotations

import abc
import asyncio
import sys
import threading
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from palm import RegisteredServer, run_server
from palm.cli.run_server_arguments import unreachable_call_warnings, validate_server_spec
from palm.errors import BadRequest
from palm.process.program import Program
from palm.process.user_errors import make_server


class Some(RegisteredServer):
    def up(self, message: bytes) -> bytes:
        return message.upper()


class Abstract(Some, abc.ABC):
    @abc.abstractmethod
    def down(self, message: bytes) -> bytes: ...


@pytest.fixture(autouse=True)
def script(monkeypatch: pytest.MonkeyPatch) -> None:
    """Pretend that the program was started as `python server.py run`."""
    monkeypatch.setattr(sys, "argv", ["server.py", "run"])


def error_output(capfd: pytest.CaptureFixture[str], *arguments: Any) -> str:
    with pytest.raises(SystemExit, match="2"):
        run_server(*arguments)
    out, line = capfd.readouterr()
    assert out == "" and line.count("\n") == 1
    return line


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ((Some(), "some"), "an object of class Some: pass the class"),
        (("some", Some, ["up"]), "the class, the server's name and its functions' names"),
        ((Some, ["up"], "some"), "the class, the server's name and its functions' names"),
        ((Some, "some", [Some.up]), "functions by their names"),
        ((Some, "some", Some.up), "functions by their names"),
        ((Some.up, "some"), "the function 'up': make it a method"),
        ((Some, "some server"), "server 'some server' is not a name"),
    ],
)
def test_wrong_arguments_show_the_correct_call(
    arguments: tuple[Any, ...], expected: str, capfd: pytest.CaptureFixture[str]
) -> None:
    """The mistakes are an instance for a class, swapped arguments, and functions for names."""
    assert expected in error_output(capfd, *arguments)


def test_script_without_a_subcommand_suggests_run(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    """The suggested command can be pasted into a shell."""
    main = ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", main)
    monkeypatch.setattr(sys, "argv", ["my shop/server.py"])
    assert "python 'my shop/server.py' run" in error_output(capfd, Some, "some")
    main.__spec__ = ModuleSpec("shop.server", None)
    assert "python -m shop.server run" in error_output(capfd, Some, "some")


def test_unnamed_server_is_named_after_its_class(capfd: pytest.CaptureFixture[str]) -> None:
    """Scripts and `palm run` use the same rule. A factory function needs an explicit name."""
    class_of_two_words = type("HarbourMap", (Some,), {})
    assert validate_server_spec(class_of_two_words, None, None).name == "harbour_map"
    assert "the class, the server's name" in error_output(capfd, lambda: Some())


def test_run_server_is_rejected_in_a_coroutine_or_thread(capfd: pytest.CaptureFixture[str]) -> None:
    """The server needs to own the signals and the event loop."""

    async def main() -> str:
        return error_output(capfd, Some, "some")

    assert "in a running event loop" in asyncio.run(main())
    assert "in a thread" in asyncio.run(asyncio.to_thread(error_output, capfd, Some, "some"))  # type: ignore[arg-type]


def test_run_server_in_a_notebook_suggests_writing_a_file(monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel's arguments are not parsed, and the kernel keeps running."""
    monkeypatch.setattr(sys, "ps1", "In : ", raising=False)
    monkeypatch.setattr(sys, "argv", ["ipykernel_launcher.py", "-f", "kernel.json"])
    with pytest.raises(BadRequest, match="%%writefile server.py.*`palm run server.py`"):
        run_server(Some, "some")


def test_abstract_class_error_names_the_missing_methods() -> None:
    """The error must not claim that the constructor needs arguments."""
    with pytest.raises(BadRequest, match="class Abstract is abstract: define down"):
        make_server(Abstract)


def test_slow_constructor_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """A constructor may load a model for a minute, or wait for an unavailable database."""
    lines: list[str] = []
    was_reported = threading.Event()

    class Model:
        def __init__(self) -> None:
            assert was_reported.wait(20)

    monkeypatch.setattr("palm.process.user_errors.SLOW_START_NOTICE_S", 0.0)
    monkeypatch.setattr("palm.process.user_errors.say", lambda line: (lines.append(line), was_reported.set()))
    make_server(Model)
    assert len(lines) == 1 and "Model() is still running" in lines[0]


def test_second_run_server_call_in_a_file_is_reported(tmp_path: Path) -> None:
    """The first `run_server` never returns. Calls in other branches are not reported."""
    path = tmp_path / "server.py"
    path.write_text(
        "if both:\n    run_server(Some, 'some')\n    palm.run_server(Other, 'other')\n"
        "else:\n    run_server(Last)\n    run_server(OneMore)\n"
    )
    (line,) = unreachable_call_warnings(Program(file=str(path)), Some)
    assert line.endswith(f"palm run {path}:Other --name other")
    (line,) = unreachable_call_warnings(Program(file=str(path)), type("Last", (Some,), {}))
    assert line.endswith(f"palm run {path}:OneMore --name one_more")
    assert list(unreachable_call_warnings(Program(file=str(path), class_name="Some"), Some)) == []
