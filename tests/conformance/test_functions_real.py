"""Runs the function checks on server processes, ZeroMQ and a registry."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from palm import AsyncClient, Client
from tests.conformance.functions import CHECKS, Check
from tests.support import functions
from tests.support.aio import in_loop
from tests.support.cluster import Cluster, cluster


@pytest.fixture(scope="module")
def served() -> Iterator[Cluster]:
    with cluster() as deployment:
        deployment.serve_classes(functions.__file__, {"Front": 1, "Back": 2, "Options": 1, "Hooked": 1})
        yield deployment


@pytest.mark.conformance
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_functions_on_processes(client: Client, check: Check) -> None:
    check(client)


@pytest.mark.conformance
@in_loop
async def test_async_client_supports_typed_values(served: Cluster) -> None:
    async with AsyncClient(served.endpoint, timeout=30) as client:
        assert await client.call("options.total", [1, 2, 3], returns=int) == 6
        assert [one async for one in client.map([[1], [2, 3]], "options.total", returns=int, ordered=True)] == [1, 5]


@pytest.mark.conformance
def test_on_stop_runs_after_the_drain_on_processes(served: Cluster) -> None:
    """The hook runs once, and the process exits with status 0."""
    hooked = served.serve("--name", "other", script=f"{functions.__file__}:Hooked")
    hooked.interrupt()
    assert hooked.wait() == 0
    assert hooked.output.count("steps: started stopped") == 1
    assert (
        hooked.output.index("drains")
        < hooked.output.index("steps: started stopped")
        < hooked.output.index("is drained")
    )


@pytest.mark.conformance
def test_exception_in_on_start_ends_the_process_before_it_registers(served: Cluster) -> None:
    """The process prints the error and exits with status 1, and no client sees it."""
    broken = served.start("run", f"{functions.__file__}:Broken", "--name", "broken")
    assert broken.wait() == 1
    assert "palm: broken does not start: on_start raised FileNotFoundError: no model here (" in broken.output
    assert "functions.py, line " in broken.output
    assert "serves at" not in broken.output
    with Client(served.endpoint, timeout=30) as client:
        assert "broken" not in {instance.server for instance in client.instances()}


@pytest.mark.conformance
def test_hook_exception_is_printed_at_default_verbosity(served: Cluster) -> None:
    """No caller would see this exception otherwise. The server keeps running."""
    failing_hooks = served.serve("--name", "failing_hooks", script=f"{functions.__file__}:FailingHooks")
    failing_hooks.wait_for("ValueError: no term")
    with Client(served.endpoint, timeout=30) as client:
        assert client.call("failing_hooks.answer", b"x") == b"x"
    failing_hooks.interrupt()
    assert failing_hooks.wait() == 0 and "ValueError: no end" in failing_hooks.output
