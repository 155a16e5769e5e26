import os
import uuid

import psycopg

import palm


def connect():
    return psycopg.connect(os.environ["DATABASE_URL"])


class Rotation(palm.RegisteredServer):
    @palm.rpc
    def rotate(self, token: str) -> str | None:
        with connect() as db:
            row = db.execute("SELECT account, replaced_by FROM tokens WHERE token = %s FOR UPDATE", [token]).fetchone()
            if row is None or row[1]:
                return row and row[1]
            successor = uuid.uuid4().hex
            db.execute("INSERT INTO tokens (token, account) VALUES (%s, %s)", [successor, row[0]])
            db.execute("UPDATE tokens SET revoked = now(), replaced_by = %s WHERE token = %s", [successor, token])
        return successor
