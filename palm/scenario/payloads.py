"""Generates a job's payloads from the seed, using a built-in or user-defined generator, a file or random bytes."""

from __future__ import annotations

import sys
from itertools import cycle, islice
from typing import Any, Callable, Iterator

from palm.errors import HarnessError, PalmError
from palm.messaging.payloads import encoded_payload
from palm.payloads.declared import StringForm
from palm.scenario.files import lines_of
from palm.scenario.generators import GENERATORS
from palm.scenario.jobs import Messages
from palm.scenario.sources import CodeRef
from palm.scenario.user_code import function_of
from palm.sim.draws import DrawKey
from palm.sim.user_code import sandbox
from palm.sim.user_code.system.import_time import ImportTimeEnvironment
from palm.sim.user_code.user_files import describe_error

_END = object()


def payloads(messages: Messages, seed: int, job: str, form: StringForm = StringForm.OTHER) -> Iterator[bytes]:
    """Generate a job's payloads lazily, in order. `form` says how the route's first function expects strings."""
    key = DrawKey(seed, f"payload/{job}")
    if isinstance(messages.payload, CodeRef):
        return islice(_user_payloads(messages.payload, seed, job, form), messages.count)
    if messages.payload is not None:
        return islice(GENERATORS[messages.payload](key), messages.count)
    if messages.file is not None:
        return islice(cycle(lines_of(messages.file)), messages.count)
    sizes = messages.sizes
    assert sizes is not None, "messages have one of payload, file and sizes"
    return (key.random(n).randbytes(sizes.sample(key.unit(n))) for n in range(messages.count))


def _user_payloads(run: CodeRef, seed: int, job: str, form: StringForm) -> Iterator[bytes]:
    """Yield the payloads that a user-defined function generates when it is called with a seeded `random.Random`.

    The user's function runs outside the simulated processes, so it takes no simulated time. Raises HarnessError if the
    user's function raises an exception, yields too few payloads, or yields a value that no client could send.
    """
    name, function = run.class_name, function_of(run)
    environment = ImportTimeEnvironment(seed, f"payload/{job}", refuses=True)

    def call_sandboxed(step: Callable[[], Any]) -> Any:
        try:
            with sandbox.entered(environment):
                return step()
        except PalmError:
            raise
        except Exception as error:  # user code may raise anything
            raise HarnessError(f"payloads of {job}: {name} raised {describe_error(error, run.file)}") from error

    iterator: Any = call_sandboxed(lambda: iter(function(DrawKey(seed, f"payload/{job}").random(0))))  # type: ignore[call-overload]  # the values are checked below
    count = 0
    while (value := call_sandboxed(lambda: next(iterator, _END))) is not _END:
        try:
            with sandbox.entered(environment):  # a model's serializers are user code
                payload = encoded_payload(value, sys.maxsize, f"payload {count} of {name}", form)
        except TypeError as error:
            raise HarnessError(f"payloads of {job}: {error} ({run.file})") from error
        yield payload
        count += 1
    raise HarnessError(f"payloads of {job}: {name} yielded only {count}, but the job needs more ({run.file})")
