import os
from datetime import date, timedelta

import psycopg

import palm

MAX_NIGHTS = 28


def connect() -> psycopg.Connection:
    return psycopg.connect(os.environ["DATABASE_URL"])


class Hotel(palm.RegisteredServer):
    @palm.rpc
    def book(self, room: int, guest: str, arrival: date, nights: int = 1, people: int = 1) -> str | None:
        """Book a room and return the booking's id, or None if the room is taken."""
        if not guest.strip():
            raise ValueError("the guest's name is required")
        if not 1 <= nights <= MAX_NIGHTS:
            raise ValueError(f"a stay must be 1 to {MAX_NIGHTS} nights")
        departure = arrival + timedelta(days=nights)
        booking_id = self.message.id
        with connect() as db:
            row = db.execute("SELECT beds, rate_cents FROM rooms WHERE number = %s", [room]).fetchone()
            if row is None:
                raise LookupError(f"no room {room}")
            beds, rate = row
            if not 1 <= people <= beds:
                raise ValueError(f"room {room} sleeps 1 to {beds} people")
            if db.execute("SELECT 1 FROM bookings WHERE id = %s", [booking_id]).fetchone():
                return booking_id
            conflict = db.execute(
                "SELECT 1 FROM bookings WHERE room = %s AND NOT cancelled AND arrival < %s AND departure > %s",
                [room, departure, arrival],
            ).fetchone()
            if conflict:
                return None
            db.execute(
                "INSERT INTO bookings (id, room, guest, arrival, departure, price_cents)"
                " VALUES (%s, %s, %s, %s, %s, %s) ON CONFLICT (id) DO NOTHING",
                [booking_id, room, guest.strip(), arrival, departure, rate * nights],
            )
        return booking_id

    @palm.rpc
    def cancel(self, booking_id: str) -> None:
        with connect() as db:
            if not db.execute("UPDATE bookings SET cancelled = true WHERE id = %s", [booking_id]).rowcount:
                raise LookupError(f"no booking {booking_id}")

    @palm.rpc
    def calendar(self, room: int) -> list[tuple[date, date, str]]:
        with connect() as db:
            return db.execute(
                "SELECT arrival, departure, guest FROM bookings WHERE room = %s AND NOT cancelled ORDER BY arrival",
                [room],
            ).fetchall()
