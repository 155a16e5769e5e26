"""The auction of the benchmark `model_passes`: a server on asyncpg, whose background task bills the winner."""

import json
import os
from collections.abc import Awaitable, Callable
from typing import Any

import asyncpg
import psycopg

import palm

BUY_NOW = 50
SCHEMA = """
CREATE TABLE lot (name text PRIMARY KEY, is_open bool NOT NULL DEFAULT true, leader text, price int NOT NULL DEFAULT 0);
CREATE TABLE bid (lot text REFERENCES lot, bidder text, amount int);
CREATE TABLE bill (lot text PRIMARY KEY, bidder text, amount int);
CREATE TABLE reply (message text PRIMARY KEY, answer text);
INSERT INTO lot (name) VALUES ('vase'), ('clock');
"""

Status = dict[str, Any]
Change = Callable[[asyncpg.Connection, asyncpg.Record], Awaitable[Status | str]]
"""Changes an open lot, and returns its new status or the reason for a refusal."""


def migrate(url: str) -> None:
    with psycopg.connect(url) as db:
        db.execute(SCHEMA)


def status_of(leader: str | None, price: int, *, sold: bool) -> Status:
    return {"leader": leader, "price": price, "sold": sold}


class Refused(palm.ApplicationError):
    status = 409


class Auction(palm.RegisteredServer):
    async def on_start(self) -> None:
        self.pool = await asyncpg.create_pool(os.environ["DATABASE_URL"], min_size=1, max_size=4)

    @palm.rpc
    async def bid(self, lot: str, bidder: str, amount: int) -> Status:
        async def change(db: asyncpg.Connection, row: asyncpg.Record) -> Status | str:
            if amount <= row["price"]:
                return "the bid is too low"
            await db.execute("INSERT INTO bid VALUES ($1, $2, $3)", lot, bidder, amount)
            update = "UPDATE lot SET leader = $2, price = $3, is_open = $4 WHERE name = $1"
            await db.execute(update, lot, bidder, amount, amount < BUY_NOW)
            return status_of(bidder, amount, sold=amount >= BUY_NOW)

        return await self._change_once(lot, change)

    @palm.rpc
    async def retract(self, lot: str, bidder: str) -> Status:
        """Withdraw all of a bidder's bids. The best remaining bid leads."""

        async def change(db: asyncpg.Connection, row: asyncpg.Record) -> Status | str:
            if not await db.fetch("DELETE FROM bid WHERE lot = $1 AND bidder = $2 RETURNING 1", lot, bidder):
                return "there is no such bid"
            best = await db.fetchrow("SELECT bidder, amount FROM bid WHERE lot = $1 ORDER BY amount DESC LIMIT 1", lot)
            leader, price = best or (None, 0)
            await db.execute("UPDATE lot SET leader = $2, price = $3 WHERE name = $1", lot, leader, price)
            return status_of(leader, price, sold=False)

        return await self._change_once(lot, change)

    @palm.rpc
    async def close(self, lot: str) -> Status:
        async def change(db: asyncpg.Connection, row: asyncpg.Record) -> Status | str:
            if row["leader"] is None:
                return "there are no bids"
            await db.execute("UPDATE lot SET is_open = false WHERE name = $1", lot)
            return status_of(row["leader"], row["price"], sold=True)

        return await self._change_once(lot, change)

    @palm.rpc
    async def status(self, lot: str) -> Status:
        row = await self.pool.fetchrow("SELECT * FROM lot WHERE name = $1", lot)
        return status_of(row["leader"], row["price"], sold=not row["is_open"])

    @palm.rpc(retries=5, backoff=1)
    async def bill(self, lot: str) -> None:
        insert = "INSERT INTO bill SELECT name, leader, price FROM lot WHERE name = $1 ON CONFLICT DO NOTHING"
        await self.pool.execute(insert, lot)

    async def _change_once(self, lot: str, change: Change) -> Status:
        """Change the locked lot, or repeat the saved answer if this message has run before."""
        async with self.pool.acquire() as db, db.transaction():
            row = await db.fetchrow("SELECT * FROM lot WHERE name = $1 FOR UPDATE", lot)
            saved = await db.fetchval("SELECT answer FROM reply WHERE message = $1", self.message.id)
            if saved is None:
                saved = json.dumps(await change(db, row) if row["is_open"] else "the lot is closed")
                await db.execute("INSERT INTO reply VALUES ($1, $2)", self.message.id, saved)
        answer: Status | str = json.loads(saved)
        if isinstance(answer, str):
            raise Refused(answer)
        if answer["sold"]:
            await self.aenqueue("auction.bill", {"lot": lot}, id=f"bill-{lot}")
        return answer
