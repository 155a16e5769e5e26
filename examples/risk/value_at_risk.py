"""Computes value at risk and expected shortfall. Start futures.py, then run `python value_at_risk.py [SEEDS]`."""

import sys

from portfolio import PORTFOLIO, losses, risk

from palm import Client

OUTCOMES = 500
"""Outcomes per message. That is about 5 ms of work, enough to make the messaging overhead negligible."""


def main(client, seeds=100):
    messages = [b"%d %d" % (seed, OUTCOMES) for seed in range(seeds)]
    packed = b"".join(client.map(messages, "futures.losses", ordered=True))
    at_risk = risk(packed)
    same = packed == b"".join(losses(seed, OUTCOMES) for seed in range(seeds))
    for position in PORTFOLIO:
        print(f"{position.asset:10} {position.units:8,.0f} at {position.price:8.2f}")
    print(f"of {seeds * OUTCOMES:,} outcomes, the worst 1% lose {at_risk.value_at_risk:,.0f} or more in ten days,")
    print(f"and {at_risk.expected_shortfall:,.0f} on average. Identical to a serial run: {'yes' if same else 'NO'}")
    return at_risk, same


if __name__ == "__main__":
    with Client() as client:
        main(client, *map(int, sys.argv[1:2]))
