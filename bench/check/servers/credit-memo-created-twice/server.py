import httpx
import redis

import palm


class Refunds(palm.RegisteredServer):
    def __init__(self):
        self.redis = redis.Redis.from_url("redis://127.0.0.1:6379", decode_responses=True)

    @palm.rpc
    def refund(self, invoice: str) -> str:
        if self.redis.hget("invoices", invoice) == "paid":
            memo = {"invoice": invoice}
            httpx.post("https://127.0.0.1:8443/credit-memos", json=memo, timeout=10).raise_for_status()
            self.redis.hset("invoices", invoice, "refunded")
        return self.redis.hget("invoices", invoice) or "unknown"
