import aiosqlite
import httpx

import palm


class Alleles(palm.RegisteredServer):
    @palm.rpc
    async def allele(self, number: int) -> str:
        async with aiosqlite.connect("app.db", timeout=30) as db:
            if rows := await db.execute_fetchall("SELECT response FROM alleles WHERE id = ?", [number]):
                return rows[0][0]
            async with httpx.AsyncClient(timeout=10) as http:
                response = (await http.get(f"https://127.0.0.1:8443/alleles/{number}")).raise_for_status()
            await db.execute("INSERT INTO alleles VALUES (?, ?, CURRENT_TIMESTAMP)", [number, response.text])
            await db.commit()
            return response.text
