import os

import psycopg

import palm


def connect():
    return psycopg.connect(os.environ["DATABASE_URL"])


class Registrar(palm.RegisteredServer):
    @palm.rpc
    def enroll(self, student: int, course: int) -> None:
        with connect() as db:
            db.execute("SELECT pg_advisory_xact_lock(%s::bigint)", [student])
            query = "SELECT 1 FROM registrations WHERE student = %s AND course = %s AND ended IS NULL"
            if not db.execute(query, [student, course]).fetchone():
                db.execute("INSERT INTO registrations (student, course) VALUES (%s, %s)", [student, course])

    @palm.rpc
    def drop(self, student: int, course: int) -> None:
        with connect() as db:
            db.execute(
                "UPDATE registrations SET ended = now() WHERE student = %s AND course = %s AND ended IS NULL",
                [student, course],
            )
