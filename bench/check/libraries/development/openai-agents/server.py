import os

from agents import set_tracing_disabled
from agents.extensions.memory import SQLAlchemySession
from sqlalchemy.ext.asyncio import create_async_engine

import palm

set_tracing_disabled(True)


class Chats(palm.RegisteredServer):
    async def on_start(self):
        self.engine = create_async_engine(os.environ["DATABASE_URL"].replace("postgresql://", "postgresql+asyncpg://"))

    @palm.rpc
    async def remember(self, chat: str, text: str) -> bool:
        await SQLAlchemySession(chat, engine=self.engine).add_items([{"role": "user", "content": text}])
        return True
