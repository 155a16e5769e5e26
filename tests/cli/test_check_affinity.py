"""`palm check` finds code that assumes one owner for an affinity key."""

import pytest

from tests.support.cluster import palm

CART = """
import palm

class Cart(palm.RegisteredServer):
    note = ""

    async def round_trip(self, text: str) -> bool:
        await self.acall("cart.keep", text, affinity="one", returns=str)
        return await self.acall("cart.has", text, affinity="one", returns=bool)

    async def keep(self, text: str) -> str:
        self.note = text
        return text

    async def has(self, text: str) -> bool:
        return text == self.note
"""


@pytest.mark.long
def test_check_sometimes_ignores_the_key(tmp_path):
    (tmp_path / "cart.py").write_text(CART)
    ended = palm("check", str(tmp_path / "cart.py"), "--call", "round_trip", '"a"', "--strict", within_s=200)
    assert ended.returncode == 1 and b"`a` returned `false`" in ended.stdout
