"""`run_server`, the entry point of a server script. The rest of `palm.cli` is imported only when `run_server` is
called.
"""

from __future__ import annotations

from typing import Callable, Sequence

from palm.net.system.working_directory import working_directory
from palm.runtime.user_code.loading.script import current_interceptor


def run_server(server: Callable[[], object], name: str | None = None, functions: Sequence[str] | None = None) -> None:
    """Run a server until it is shut down. Call this function on the last line of a server script.

    Start the script with `palm run server.py` or `python server.py run`. Options come from the command line. The
    process exits when the server stops, with status 0 after a clean drain.

    Args:
        server: The server class, or a function without arguments that returns a server. A function needs `name`.
        name: The name that clients use. By default, `SomeServer` is named `some_server`.
        functions: The names of the methods to serve. Defaults to all public methods that the class defines and
            that take one payload or have `@palm.rpc`.

    Example:
        if __name__ == "__main__":
            run_server(Text, "text", ["upper"])

    `palm run server.py` runs the file's `if __name__ == "__main__"` block. `palm run server.py:Class` skips it, unless
    the file uses `run_server` or the block defines the class. `palm run module:Class` never runs it.
    """
    handler = current_interceptor()
    if handler is not None:
        handler(server, name, functions)
        return
    from palm.cli.script import run_script

    run_script(server, name, functions, _INITIAL_DIRECTORY)


_INITIAL_DIRECTORY = working_directory()
"""The initial working directory. Command-line paths are relative to this directory, even if the script changes to
another.
"""
