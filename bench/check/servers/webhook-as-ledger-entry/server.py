import palm


class Deposits(palm.RegisteredServer):
    @palm.rpc
    def deposited(self, event: str, amount: int) -> None:
        self.store.put_if_absent(f"deposit/{event}", b"%d" % amount)

    @palm.rpc
    def balance(self) -> int:
        return sum(int(self.store.get(key)) for key in self.store.list("deposit/"))
