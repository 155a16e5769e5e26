"""The two stages that follow `inventory.order`: one charges the order at a bank, and one tells the warehouse."""

import smtplib
from email.message import EmailMessage

import httpx
import redis

import palm

from .server import Receipt
from .settings import CheckoutSettings

PRICE_CENTS = 1250


class Payments(palm.RegisteredServer):
    def on_start(self) -> None:
        self.bank = httpx.Client(base_url=CheckoutSettings().bank_url, timeout=30)

    @palm.function(retries=5, backoff=1, retry_on=httpx.TransportError)
    def charge(self, receipt: Receipt) -> Receipt:
        """Charge an order. The bank ignores a request whose idempotency key it has seen."""
        charge = {"order": receipt.id, "cents": receipt.count * PRICE_CENTS}
        self.bank.post("/charges", json=charge, headers={"Idempotency-Key": receipt.id}).raise_for_status()
        self.mark("charged")  # a scenario can inject a fault here
        return receipt


class Warehouse(palm.RegisteredServer):
    def on_start(self) -> None:
        self.settings = CheckoutSettings()
        self.redis = redis.Redis.from_url(self.settings.redis_url)

    @palm.function(retries=5, backoff=1, retry_on=(OSError, redis.RedisError))  # the order is already paid for
    def notify(self, receipt: Receipt) -> Receipt:
        """Mail a packing slip. A fault just after the mail sends it twice, which is better than losing it."""
        if self.redis.sismember("notified", receipt.id):
            return receipt
        slip = EmailMessage()
        slip["From"], slip["To"], slip["Subject"] = "shop@example.com", "warehouse@example.com", receipt.id
        slip.set_content(f"Please pack {receipt.count} x {receipt.item}.")
        with smtplib.SMTP(self.settings.smtp_host, self.settings.smtp_port) as mail:
            mail.send_message(slip)
        self.redis.sadd("notified", receipt.id)
        return receipt
