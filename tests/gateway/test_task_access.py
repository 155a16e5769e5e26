"""An outage of the registry delays few requests for existing tasks. `tests/process/test_secure.py` has the rules."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from palm.core.route import Stage
from palm.errors import Forbidden
from palm.gateway import task_access

LEDGER = SimpleNamespace(server="ledger", callers=[("post", ("billing",))], has_function=lambda name: True)
EXCLUDED, UNSEEN = [Stage("ledger", "post")], [Stage("unseen", "post")]


class Registry:
    """Stands in for the gateway's client, and counts the requests that have waited for it in vain."""

    def __init__(self) -> None:
        self.is_up = self.is_connected = False
        self.waits = 0

    async def _answer(self) -> None:
        if not self.is_up:
            for _ in range(3):  # a timeout of zero ends the request here
                await asyncio.sleep(0)
            self.waits += 1
            await asyncio.Event().wait()

    async def connect(self) -> None:
        if not self.is_connected:
            await self._answer()
            self.is_connected = True

    async def instances(self) -> list[object]:
        await self._answer()
        return [LEDGER]


def test_only_one_request_waits_in_an_outage_and_known_restrictions_hold(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(task_access, "_restricted_name", lambda engine: "web")
    monkeypatch.setattr(task_access, "REFRESH_S", 0)
    registry = Registry()
    access = task_access.TaskAccess(registry)

    async def main() -> None:
        for _ in range(3):  # the gateway has never reached the registry
            await access.refuse_if_excluded(EXCLUDED)
        assert registry.waits == 1
        for registry.is_up in True, False, False:
            await access.refuse_if_excluded(UNSEEN)
            with pytest.raises(Forbidden):
                await access.refuse_if_excluded(EXCLUDED)
        assert registry.waits == 2

    asyncio.run(main())
