"""A server that issues unique ids from blocks, so that most calls need no round trip to the store."""

import palm

BLOCK = 2


class Ids(palm.RegisteredServer):
    """`increment` gives both runs of a redelivered message the same number, so two instances get the same block."""

    def __init__(self):
        self.free = []

    @palm.rpc
    def generate(self) -> int:
        if not self.free:
            end = self.reserve_block()
            self.free = list(range(end - BLOCK, end))
        return self.free.pop(0)

    def reserve_block(self) -> int:
        return self.store.increment("next", BLOCK)


class FixedIds(Ids):
    def reserve_block(self) -> int:
        while True:
            old = self.store.get("next")
            end = int(old or 0) + BLOCK
            if self.store.compare_and_set("next", old, b"%d" % end):
                return end
