import os

import psycopg


def migrate(url):
    with psycopg.connect(url) as db:
        db.execute(
            "CREATE TABLE agent_sessions (session_id varchar PRIMARY KEY,"
            " created_at timestamp NOT NULL DEFAULT now(), updated_at timestamp NOT NULL DEFAULT now())"
        )
        db.execute(
            "CREATE TABLE agent_messages (id serial PRIMARY KEY, session_id varchar NOT NULL REFERENCES agent_sessions,"
            " message_data text NOT NULL, created_at timestamp NOT NULL DEFAULT now())"
        )


def prepare(sim):
    os.environ["DATABASE_URL"] = sim.postgres(setup=migrate)
