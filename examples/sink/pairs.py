"""Two sinks. `Pairs` joins the results of two branches, and `Book` records results in order and returns nothing."""

from palm import SinkServer, run_server


class Pairs(SinkServer):
    join = "zip"

    def show(self, parts):
        """Join a tuple with one item per branch. An item is None if that branch filtered the message out."""
        return b" and ".join(part or b"nothing" for part in parts)


class Book(SinkServer):
    join = "order"
    consume = True

    def __init__(self):
        self.lines = []

    def write(self, message):
        self.lines.append((self.message.sequence, message))


if __name__ == "__main__":
    run_server(Pairs, "pairs", ["show"])
