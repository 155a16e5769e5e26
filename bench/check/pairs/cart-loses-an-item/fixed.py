import json
from collections.abc import Callable

import redis

import palm

CART_TTL = 7 * 24 * 3600
MAX_QUANTITY = 20


def parse_cart(raw: str | None) -> dict:
    return json.loads(raw) if raw else {"lines": {}, "requests": []}


class Carts(palm.RegisteredServer):
    def __init__(self) -> None:
        self.redis = redis.Redis.from_url("redis://127.0.0.1:6379", decode_responses=True)

    @palm.rpc
    def add_item(self, cart_id: str, sku: str, quantity: int = 1, gift_wrap: bool = False) -> None:
        if not sku:
            raise ValueError("sku is required")
        if quantity < 1:
            raise ValueError("quantity must be positive")

        def add(lines: dict) -> None:
            line = lines.setdefault(sku, {"quantity": 0, "gift_wrap": False})
            if line["quantity"] + quantity > MAX_QUANTITY:
                raise ValueError(f"a cart can hold at most {MAX_QUANTITY} of each product")
            line["quantity"] += quantity
            line["gift_wrap"] |= gift_wrap

        self._update(cart_id, add)

    @palm.rpc
    def remove_item(self, cart_id: str, sku: str) -> None:
        self._update(cart_id, lambda lines: lines.pop(sku, None))

    @palm.rpc
    def contents(self, cart_id: str) -> dict[str, dict]:
        return parse_cart(self.redis.get(f"cart:{cart_id}"))["lines"]

    def _update(self, cart_id: str, change: Callable[[dict], object]) -> None:
        key = f"cart:{cart_id}"

        def attempt(pipe: redis.client.Pipeline) -> None:
            cart = parse_cart(pipe.get(key))
            if self.message.id in cart["requests"]:
                return
            change(cart["lines"])
            cart["requests"].append(self.message.id)
            pipe.multi()
            pipe.set(key, json.dumps(cart), ex=CART_TTL)

        self.redis.transaction(attempt, key)
