"""The demo's server that computes statistics for each source file from the output of the `parse` server."""

from palm import RegisteredServer, run_server
from palm.demo.work import score


class Scorer(RegisteredServer):
    """Computes statistics from the functions and branches of a file."""

    def score(self, message: bytes) -> bytes:
        return score(message)


if __name__ == "__main__":
    run_server(Scorer, "score", ["score"])
