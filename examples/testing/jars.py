"""A FastAPI application that knows nothing of PALM, with a race and its fix. test_jars.py tests it."""

import os

import psycopg
from fastapi import FastAPI

app = FastAPI()


def connect() -> psycopg.Connection:
    return psycopg.connect(os.environ.get("DATABASE_URL", "postgresql://localhost/jars"))


def migrate(url: str) -> None:
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE jars (name text PRIMARY KEY, coins integer NOT NULL)")
        db.execute("INSERT INTO jars VALUES ('tips', 0)")


@app.get("/jars/{name}")
def show_jar(name: str) -> dict[str, int]:
    with connect() as db:
        [(coins,)] = db.execute("SELECT coins FROM jars WHERE name = %s", [name])
    return {"coins": coins}


@app.post("/jars/{name}/coins")
def add_coin(name: str) -> None:
    """Has a race: two requests can read the same number, and then one coin is lost."""
    with connect() as db:
        [(coins,)] = db.execute("SELECT coins FROM jars WHERE name = %s", [name])
        db.execute("UPDATE jars SET coins = %s WHERE name = %s", [coins + 1, name])


@app.post("/v2/jars/{name}/coins")
def add_coin_atomically(name: str) -> None:
    with connect() as db:
        db.execute("UPDATE jars SET coins = coins + 1 WHERE name = %s", [name])
