"""A server whose rows contain bytes and exact numbers."""

import palm


class Pictures(palm.RegisteredServer):
    def draw(self, row: dict) -> dict:
        return {"id": row["id"], "total": row["amount"], "image": b"\x89PNG"}

    def redact(self, row: dict) -> dict:
        return row | {"secret": "REDACTED", "preview": b"new"}

    def copy(self, row: dict) -> dict:
        return row

    def forward(self, payload: bytes) -> bytes:
        return payload
