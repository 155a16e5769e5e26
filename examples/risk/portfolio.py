"""Simulates the possible losses of a small portfolio over ten trading days, in plain Python.

Each seed has its own random generator, so it gives the same outcomes on any machine and in any order.
"""

import math
import random
import struct
from typing import NamedTuple

DAYS = 10
YEAR = 252
CORRELATION = 0.4
"""The correlation between any two assets, which all depend on one common factor."""


class Position(NamedTuple):
    asset: str
    units: float
    price: float
    volatility: float
    """The annual volatility, as a fraction of the price."""
    strike: float = 0.0
    """The strike of a protective European put on each unit, expiring at the horizon. 0 means no put."""


PORTFOLIO = [
    Position("wheat", 4_000, 21.50, 0.32),
    Position("copper", 900, 88.00, 0.24, strike=84.00),
    Position("shipping", 2_500, 36.20, 0.41),
    Position("bonds", 3_000, 101.40, 0.06),
    Position("power", -1_200, 47.80, 0.55),
]


def loss(rng: random.Random) -> float:
    """Simulate one outcome and return the loss. A gain is negative."""
    step = math.sqrt(DAYS / YEAR)
    common = rng.gauss(0.0, 1.0)
    lost = 0.0
    for position in PORTFOLIO:
        own = rng.gauss(0.0, 1.0)
        shock = math.sqrt(CORRELATION) * common + math.sqrt(1 - CORRELATION) * own
        sigma = position.volatility * step
        price = position.price * math.exp(sigma * shock - sigma * sigma / 2)
        value = max(price, position.strike) if position.strike else price
        lost -= position.units * (value - position.price)
    return lost


def losses(seed: int, count: int) -> bytes:
    """Simulate `count` outcomes. The losses are packed as doubles, so that they can be compared bit for bit."""
    rng = random.Random(seed)
    return struct.pack(f"<{count}d", *(loss(rng) for _ in range(count)))


class Risk(NamedTuple):
    value_at_risk: float
    """The loss that is reached or exceeded in 1% of outcomes."""
    expected_shortfall: float
    """The mean loss in the worst 1% of outcomes."""


def risk(packed: bytes) -> Risk:
    """Compute the risk measures from packed losses."""
    worst = sorted((loss for (loss,) in struct.iter_unpack("<d", packed)), reverse=True)
    tail = worst[: max(1, len(worst) // 100)]
    return Risk(tail[-1], math.fsum(tail) / len(tail))
