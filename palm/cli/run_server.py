"""`run_server`, the entry point of a server script. The command line is imported only when it is called."""

from __future__ import annotations

import os
from typing import Sequence

from palm.runtime.user_code.script import taker


def run_server(server: type[object], name: str | None = None, functions: Sequence[str] | None = None) -> None:
    """Serve `server` under `name` until told to stop; the last line of a server script. By default `SomeServer` is
    called `some_server`.

    `functions` names the methods that may be called; None offers all public methods that the class defines itself and
    that take one payload. Reads its options from the command line (`python server.py run --help`) and ends the process:
    0 after a clean drain.
    """
    take = taker()
    if take is not None:
        take(server, name, functions)
        return
    from palm.cli.script import run_script

    run_script(server, name, functions, _STARTED_IN)


def _directory() -> str:
    try:
        return os.getcwd()
    except OSError:  # it was removed
        return ""


_STARTED_IN = _directory()
"""The directory at the start. Paths on the command line are relative to it, even if the script changes directory."""
