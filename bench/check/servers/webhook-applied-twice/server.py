import palm


class Deposits(palm.RegisteredServer):
    @palm.rpc
    def deposited(self, event: str, amount: int) -> None:
        if self.store.get(f"seen/{event}") is None:
            self.store.increment("balance", amount)
            self.store.put(f"seen/{event}", b"1")

    @palm.rpc
    def balance(self) -> int:
        return int(self.store.get("balance") or 0)
