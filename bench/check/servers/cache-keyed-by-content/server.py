import sqlite3
from contextlib import closing

import redis

import palm


def connect():
    return closing(sqlite3.connect("app.db", timeout=30))


class Settings(palm.RegisteredServer):
    def __init__(self):
        self.redis = redis.Redis.from_url("redis://127.0.0.1:6379", decode_responses=True)

    @palm.rpc
    def page(self) -> str:
        with connect() as db:
            [theme] = db.execute("SELECT theme FROM settings").fetchone()
        if (page := self.redis.get(f"page:{theme}")) is None:
            page = f"Sign in ({theme} theme)"
            self.redis.set(f"page:{theme}", page, ex=1800)
        return page

    @palm.rpc
    def set_theme(self, theme: str) -> None:
        with connect() as db, db:
            db.execute("UPDATE settings SET theme = ?", [theme])
