import sqlite3
from contextlib import closing

import palm

MAX_LENGTH = 10_000


def connect() -> closing[sqlite3.Connection]:
    return closing(sqlite3.connect("helpdesk.db", timeout=30))


class Helpdesk(palm.RegisteredServer):
    @palm.rpc
    def reply(self, ticket_id: int, author: str, body: str, internal: bool = False, resolve: bool = False) -> int:
        """Add a reply or an internal note to a ticket, and return the comment's id."""
        body = body.strip()
        if not body or len(body) > MAX_LENGTH:
            raise ValueError(f"a reply must have 1 to {MAX_LENGTH} characters")
        if internal and resolve:
            raise ValueError("an internal note cannot resolve a ticket")
        with connect() as db, db:
            db.execute("BEGIN IMMEDIATE")
            ticket = db.execute("SELECT status FROM tickets WHERE id = ?", [ticket_id]).fetchone()
            if ticket is None:
                raise LookupError(f"no ticket {ticket_id}")
            if ticket[0] == "archived":
                raise ValueError("the ticket is archived")
            comment = db.execute(
                "INSERT INTO comments (ticket_id, author, body, internal) VALUES (?, ?, ?, ?)",
                [ticket_id, author, body, internal],
            )
            if not internal:
                status = "resolved" if resolve else "waiting"
                db.execute("UPDATE tickets SET status = ? WHERE id = ?", [status, ticket_id])
        return comment.lastrowid

    @palm.rpc
    def conversation(self, ticket_id: int, include_internal: bool = False) -> list[tuple[str, str]]:
        with connect() as db:
            return db.execute(
                "SELECT author, body FROM comments WHERE ticket_id = ? AND (? OR NOT internal) ORDER BY id",
                [ticket_id, include_internal],
            ).fetchall()
