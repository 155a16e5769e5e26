"""The server for the tests of task options on real processes. It logs each run to a file in the payload's folder."""

import asyncio
from pathlib import Path

import palm


class Marks(palm.RegisteredServer):
    def _log(self, folder: str, event: str) -> None:
        with Path(folder, "log").open("a") as log:
            log.write(f"{event} {self.message.id}\n")

    async def run(self, folder: str) -> str:
        """Wait while the file `hold` exists, and raise if a file is named after the task."""
        self._log(folder, "start")
        while Path(folder, "hold").exists():
            await asyncio.sleep(0.02)
        self._log(folder, "end")
        if Path(folder, self.message.id).exists():
            raise ConnectionError("down")
        return self.message.id

    async def other(self, folder: str) -> str:
        return await self.run(folder)

    @palm.function(retries=1, backoff=3600)
    async def retry(self, folder: str) -> str:
        return await self.run(folder)
