"""Describes an error in the user's program on one line, with the exception and its innermost line of user code."""

from __future__ import annotations

import errno
import inspect
import logging
import os
import threading
import traceback
from typing import Callable

from palm.errors import PACKAGE, BadRequest, PalmError, StartFailed, frame_in
from palm.process.terminal import say

SLOW_START_NOTICE_S = 3.0

_PORT_HINT = (
    "; a server's code runs in several processes, and only one can listen on a port "
    "(for prometheus_client, see docs/monitoring.md#your-own-metrics)"
)

log = logging.getLogger("palm.server")


def describe_user_error(error: BaseException) -> str:
    """Format an exception from user code on one line, such as `KeyError: 'config' (server.py, line 3)`."""
    location = f" ({error.filename}, line {error.lineno})" if isinstance(error, SyntaxError) else _raised_at(error)
    text = error.msg if isinstance(error, SyntaxError) else str(error)
    hint = _PORT_HINT if isinstance(error, OSError) and error.errno == errno.EADDRINUSE else ""
    return f"{type(error).__name__}{': ' if text else ''}{text}{location}{hint}"


def make_server(make: Callable[[], object]) -> object:
    """Create the server object. Raises StartFailed if the constructor raises, or BadRequest if it needs arguments."""
    name = getattr(make, "__name__", "the server's class")
    hint = threading.Timer(
        SLOW_START_NOTICE_S, lambda: say(f"palm: {name}() is still running; the server starts when it returns")
    )
    hint.daemon = True
    hint.start()
    try:
        return make()
    except PalmError:
        raise
    except (Exception, SystemExit) as error:  # a constructor may raise anything
        if inspect.isabstract(make):
            missing = ", ".join(sorted(getattr(make, "__abstractmethods__", ())))
            raise BadRequest(f"class {name} is abstract: define {missing}, or name a class that does") from error
        if isinstance(error, TypeError) and not _raised_at(error):
            raise BadRequest(f"class {name} must be constructible without arguments: {error}") from error
        log.info("%s() raised:", name, exc_info=error)
        raise StartFailed(f"{name}() raised {describe_user_error(error)}") from error
    finally:
        hint.cancel()


def _raised_at(error: BaseException) -> str:
    file, line = frame_in("".join(traceback.format_tb(error.__traceback__))) or ("", 0)
    return f" ({file}, line {line})" if os.path.isfile(file) and not file.startswith(PACKAGE) else ""
