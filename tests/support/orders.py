"""An application module next to a server, which uses the standard library's clocks and randomness in the usual ways."""

import random
import time
from dataclasses import dataclass, field
from datetime import date, datetime
from uuid import UUID, uuid4


@dataclass
class Order:
    made: datetime = field(default_factory=datetime.now)
    id: UUID = field(default_factory=uuid4)
    clock = time.monotonic
    random_value = random.random
    today = date.today


def stamped(now=time.time, *, moment=datetime.now):
    order = Order()
    return [order, order.clock(), order.random_value(), order.today(), now(), moment(), datetime.now()]
