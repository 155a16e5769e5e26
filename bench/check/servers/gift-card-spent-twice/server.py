import json

import palm


class GiftCards(palm.RegisteredServer):
    @palm.rpc
    async def issue(self, card: str) -> None:
        await self.astore.put_if_absent(f"card/{card}", json.dumps({"balance": 50, "sales": []}).encode())

    @palm.rpc
    async def pay(self, card: str, sale: int, amount: int) -> bool:
        state = json.loads(await self.astore.get(f"card/{card}") or "null")
        if state and sale not in state["sales"] and state["balance"] >= amount:
            state = {"balance": state["balance"] - amount, "sales": sorted([*state["sales"], sale])}
            await self.astore.put(f"card/{card}", json.dumps(state).encode())
        return bool(state) and sale in state["sales"]
