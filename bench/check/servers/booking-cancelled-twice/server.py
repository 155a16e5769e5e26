import smtplib
import sqlite3
from contextlib import closing
from email.message import EmailMessage

import palm


def connect():
    return closing(sqlite3.connect("app.db", timeout=30))


def send_notice(booking):
    message = EmailMessage()
    message["From"], message["To"] = "desk@bikes.example", "rider@bikes.example"
    message["Subject"] = f"Booking {booking} is cancelled"
    message.set_content("You will not be charged.")
    with smtplib.SMTP("127.0.0.1", 25, timeout=10) as smtp:
        smtp.send_message(message)


class Bookings(palm.RegisteredServer):
    @palm.rpc
    def cancel(self, booking: int) -> None:
        with connect() as db, db:
            if db.execute("SELECT 1 FROM bookings WHERE id = ? AND status = 'confirmed'", [booking]).fetchone():
                send_notice(booking)
                db.execute("INSERT INTO cancellations (booking, at) VALUES (?, datetime('now'))", [booking])
                db.execute("UPDATE bookings SET status = 'cancelled' WHERE id = ?", [booking])
