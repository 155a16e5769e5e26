import os

import httpx
from async_lru import alru_cache

import palm


class Profiles(palm.RegisteredServer):
    async def on_start(self):
        self.http = httpx.AsyncClient(base_url=os.environ.get("ACCOUNTS_URL", "http://accounts.example"))

    @alru_cache(ttl=60)
    async def _fetch(self, user):
        response = await self.http.get(f"/users/{user}")
        return response.raise_for_status().text

    @palm.rpc
    async def profile(self, user: str) -> str:
        return await self._fetch(user)

    @palm.rpc
    async def forget(self, user: str) -> bool:
        self._fetch.cache_invalidate(user)
        return True
