import os

import psycopg


def migrate(url):
    with psycopg.connect(url) as db:
        db.execute("CREATE TABLE organizations (slug text PRIMARY KEY, name text NOT NULL)")
        db.execute(
            "CREATE TABLE members (organization text REFERENCES organizations, username text, role text NOT NULL,"
            " PRIMARY KEY (organization, username))"
        )
        db.execute(
            "CREATE TABLE audit_log (request_id text PRIMARY KEY, organization text, username text, new_role text,"
            " reason text)"
        )
        db.execute("INSERT INTO organizations VALUES ('acme', 'Acme Ltd')")
        db.execute(
            "INSERT INTO members VALUES ('acme', 'ann', 'admin'), ('acme', 'bob', 'admin'), ('acme', 'cy', 'member')"
        )


def prepare(sim):
    os.environ["DATABASE_URL"] = sim.postgres(setup=migrate)
