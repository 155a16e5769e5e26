"""CPU-bound work spread over several processes: counting the primes below a number.

palm run examples/parallel/primes.py --workers 2    # two workers and a leader
palm call primes.below 100000                       # 9592
"""

from palm import ButterflyServer, run_server


class Primes(ButterflyServer):
    def below(self, message: bytes) -> bytes:
        """Count the primes below a number by trial division, which is deliberately slow."""
        limit = int(message)
        return b"%d" % sum(all(n % d for d in range(2, int(n**0.5) + 1)) for n in range(2, limit))

    def on_term(self, term: int) -> None:
        self.log.info("this instance is now the leader (term %d)", term)


if __name__ == "__main__":
    run_server(Primes, "primes")
