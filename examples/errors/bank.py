"""Failures and expected errors: retries, a timeout, at-most-once execution, typed payloads and "not found"."""

import asyncio
import dataclasses
import random

import palm
from palm import RegisteredServer, run_server


@dataclasses.dataclass
class Transfer:
    account: str
    amount: int


class NoSuchAccount(palm.ApplicationError):
    status = 404


class Bank(RegisteredServer):
    def balance(self, account: str) -> int:
        """Look up an account. An unknown one is the caller's mistake, so the server logs no error."""
        if account != "ann":
            raise NoSuchAccount("no such account", details={"account": account})
        return 120

    @palm.function(retries=9, backoff=0.02, retry_on=ConnectionError)
    def rate(self, currency: str) -> float:
        """Query an unreliable service. PALM retries connection errors, so the caller does not see them."""
        if random.random() < 0.4:
            raise ConnectionError("the exchange does not answer")
        return {"EUR": 1.0, "USD": 1.1}[currency]

    @palm.function(timeout=0.5)
    async def audit(self, account: str) -> str:
        """Audit an account. An audit that hangs times out after half a second, without delaying other messages."""
        await asyncio.sleep(3600 if account == "endless" else 0.01)
        return f"{account} is in order"

    @palm.function(at_most_once=True)
    def pay(self, transfer: Transfer) -> str:
        """Make a payment. After a crash the caller gets `FateUnknown`, because paying twice would be worse."""
        if transfer.amount <= 0:
            raise ValueError(f"{transfer.amount} is not a valid amount")
        return f"{transfer.account} gets {transfer.amount}"


if __name__ == "__main__":
    run_server(Bank, "bank", ["balance", "rate", "audit", "pay"])
