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
            query = "UPDATE bookings SET status = 'cancelled' WHERE id = ? AND status = 'confirmed'"
            if db.execute(query, [booking]).rowcount:
                db.execute("INSERT INTO cancellations (booking, at) VALUES (?, datetime('now'))", [booking])
            exists = db.execute("SELECT 1 FROM bookings WHERE id = ?", [booking]).fetchone()
        if exists:
            self.enqueue("bookings.notify", {"booking": booking}, id=f"cancelled-{booking}")

    @palm.rpc(retries=5, backoff=1)
    def notify(self, booking: int) -> None:
        send_notice(booking)
