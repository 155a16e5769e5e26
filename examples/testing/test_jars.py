"""Tests of an unchanged web application, as in docs/web-applications.md. They need FastAPI and PostgreSQL's programs.

To read the report of the race, run `pytest examples/testing/test_jars.py --runxfail`.
"""

import asyncio
import sys
from pathlib import Path

import pytest

from palm.testing import explore

sys.path.insert(0, str(Path(__file__).parent))  # not needed in your own project
from jars import app, migrate

pytestmark = pytest.mark.long  # PALM's quick test runs leave these out

RACY = pytest.param("/jars/tips/coins", marks=pytest.mark.xfail(strict=True, raises=AssertionError))


@pytest.mark.parametrize("path", [RACY, "/v2/jars/tips/coins"])
@explore(budget_s=5)
async def test_no_coin_is_lost(sim, path):
    sim.postgres(setup=migrate)
    async with sim.serve_web(app, instances=2, realistic=True).async_client() as web:
        await asyncio.gather(web.post(path), web.post(path))
        assert (await web.get("/jars/tips")).json() == {"coins": 2}
