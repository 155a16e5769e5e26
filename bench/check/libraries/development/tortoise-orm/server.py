import os

from models import Tag
from tortoise import Tortoise

import palm


class Tags(palm.RegisteredServer):
    async def on_start(self):
        url = os.environ["DATABASE_URL"].replace("postgresql://", "postgres://")
        await Tortoise.init(db_url=url, modules={"models": ["models"]})

    @palm.rpc
    async def add(self, name: str) -> str:
        tag, _ = await Tag.get_or_create(name=name)
        return tag.name
