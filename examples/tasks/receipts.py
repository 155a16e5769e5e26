"""The worker of a web shop. It renders receipts in the background, and removes old ones every night.

palm run examples/tasks/receipts.py --journal sqlite:///shop.db
"""

import os
import time
from dataclasses import dataclass
from pathlib import Path

import palm

KEEP_S = 30 * 86_400


@dataclass
class Order:
    number: int
    item: str
    cents: int


class Receipts(palm.RegisteredServer):
    def __init__(self) -> None:
        self.folder = Path(os.environ.get("RECEIPTS", "receipts"))

    @palm.function(retries=3, backoff=1, retry_on=OSError)
    def render(self, order: Order) -> str:
        """Write the receipt. This is safe to run twice, because the file's name and content follow from the order."""
        time.sleep(0.2)  # stands in for the slow part, such as making a PDF
        text = f"Order {order.number}: {order.item}, {order.cents / 100:.2f} EUR"
        self.folder.mkdir(exist_ok=True)
        (self.folder / f"{order.number}.txt").write_text(text)
        return text

    @palm.rpc
    def clean(self) -> int:
        old = [path for path in self.folder.glob("*.txt") if path.stat().st_mtime < time.time() - KEEP_S]
        for path in old:
            path.unlink(missing_ok=True)
        return len(old)


if __name__ == "__main__":
    palm.run_server(Receipts, "receipts")
