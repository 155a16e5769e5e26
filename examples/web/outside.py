"""The scenario's fake bank, and its checks of what reached the outside world."""

import json
import os

import psycopg
import redis

charges = {}


def bank(environ, start_response):  # any WSGI or ASGI application, such as Flask's or FastAPI's
    charges.setdefault(environ["HTTP_IDEMPOTENCY_KEY"], json.load(environ["wsgi.input"]))
    start_response("201 Created", [])
    return []


def order_ids():
    with psycopg.connect(os.environ["DATABASE_URL"]) as db:
        return sorted(order_id for [order_id] in db.execute("SELECT id FROM orders"))


def each_order_is_charged_once(history):
    charged, ordered = sorted(charge["order"] for charge in charges.values()), order_ids()
    assert charged == ordered, f"{len(charged)} charges for {len(ordered)} orders"


def each_order_is_mailed(history):
    mailed = {message["Subject"] for message in history.mail["mail"]}
    notified = redis.Redis.from_url(os.environ["REDIS_URL"], decode_responses=True).smembers("notified")
    assert mailed == notified == set(order_ids())
