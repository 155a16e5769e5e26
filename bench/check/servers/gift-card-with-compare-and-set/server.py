import json

import palm


class GiftCards(palm.RegisteredServer):
    @palm.rpc
    async def issue(self, card: str) -> None:
        await self.astore.put_if_absent(f"card/{card}", json.dumps({"balance": 50, "sales": []}).encode())

    @palm.rpc
    async def pay(self, card: str, sale: int, amount: int) -> bool:
        while old := await self.astore.get(f"card/{card}"):
            state = json.loads(old)
            if sale in state["sales"] or state["balance"] < amount:
                return sale in state["sales"]
            state = {"balance": state["balance"] - amount, "sales": sorted([*state["sales"], sale])}
            if await self.astore.compare_and_set(f"card/{card}", old, json.dumps(state).encode()):
                return True
        return False
