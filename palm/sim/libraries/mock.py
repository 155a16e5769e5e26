"""`unittest.mock`: reports the calls of mocks, with the place of each in its tree of attributes and return values."""

from __future__ import annotations

from collections.abc import Callable
from types import CoroutineType
from typing import Any, NamedTuple
from unittest import mock

PRIVATE_NAMES = {
    "unittest.mock:NonCallableMock._extract_mock_name": "only `repr` shows a mock's name, and a test can replace that",
    "unittest.mock:NonCallableMock._mock_new_parent": "it tells the attributes of two unnamed mocks apart",
}


class MockCall(NamedTuple):
    """A call of a mock. `name` is its path, such as `redis.lock().acquire`, from the mock whose id is `root`."""

    root: int
    name: str
    args: tuple[Any, ...]
    options: dict[str, Any]


def watch_results(on_result: Callable[[MockCall, Any], Any]) -> None:
    """Pass each call and its result to `on_result`, whose own result the caller gets. This cannot be undone."""
    callable_mock: Any = mock.CallableMixin
    real = callable_mock.__call__

    async def report_later(call: MockCall, pending: Any) -> Any:
        return on_result(call, await pending)

    def report(called: Any, /, *args: Any, **options: Any) -> Any:
        root = called
        while root._mock_new_parent is not None:
            root = root._mock_new_parent
        call = MockCall(id(root), called._extract_mock_name(), args, options)
        result = real(called, *args, **options)
        return report_later(call, result) if type(result) is CoroutineType else on_result(call, result)

    callable_mock.__call__ = report
