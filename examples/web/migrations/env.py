"""Runs the migrations on the database of the settings, or on the one that the tests pass."""

import asyncio

from alembic import context
from inventory.database import Base, make_engine
from inventory.settings import Settings
from sqlalchemy import Connection


def apply_revisions(connection: Connection) -> None:
    context.configure(connection, target_metadata=Base.metadata)
    context.run_migrations()


async def main() -> None:
    engine = make_engine(context.config.attributes.get("url") or Settings().database_url)
    async with engine.begin() as connection:
        await connection.run_sync(apply_revisions)
    await engine.dispose()


asyncio.run(main())
