"""Asks the servers for the schemas of their functions, for the OpenAPI document."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from palm.client.aclient import AsyncClient
from palm.core.message import Instance
from palm.core.text.names import SCHEMAS_REQUEST
from palm.errors import PalmError

TIMEOUT_S = 5.0


async def function_schemas(client: AsyncClient, instances: Sequence[Instance]) -> dict[str, Any]:
    """Return the description of each `server.function`. Servers that do not answer, or are too old, are left out."""

    async def fetch_schemas(server: str) -> dict[str, Any]:
        try:
            answer = await client.call(f"{server}._stats", SCHEMAS_REQUEST, returns=dict[str, Any], timeout=TIMEOUT_S)
        except PalmError:
            return {}
        return {f"{server}.{name}": schema for name, schema in answer.get("schemas", {}).items()}

    answers = await asyncio.gather(*map(fetch_schemas, sorted({instance.server for instance in instances})))
    return {route: schema for answer in answers for route, schema in answer.items()}
