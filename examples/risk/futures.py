"""A Monte Carlo simulation on several processes. Each message has a seed and a number of outcomes to simulate.

palm run examples/risk/futures.py --workers 2    # two workers and a leader
python examples/risk/value_at_risk.py            # matches a serial run bit for bit
"""

from portfolio import losses

from palm import ButterflyServer, run_server


class Futures(ButterflyServer):
    def losses(self, message):
        """Simulate `b"SEED COUNT"`. The result depends only on the message, so it is the same on any worker."""
        seed, count = message.split()
        return losses(int(seed), int(count))


if __name__ == "__main__":
    run_server(Futures, "futures", ["losses"])
