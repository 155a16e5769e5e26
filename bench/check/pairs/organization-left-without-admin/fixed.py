import os
from typing import Literal

import psycopg

import palm

Role = Literal["admin", "member", "viewer"]


def connect() -> psycopg.Connection:
    return psycopg.connect(os.environ["DATABASE_URL"])


class Members(palm.RegisteredServer):
    @palm.rpc
    def change_role(self, organization: str, username: str, role: Role, reason: str | None = None) -> None:
        self._update(organization, username, role, reason)

    @palm.rpc
    def remove(self, organization: str, username: str, reason: str | None = None) -> None:
        self._update(organization, username, None, reason)

    @palm.rpc
    def members(self, organization: str) -> dict[str, str]:
        with connect() as db:
            rows = db.execute(
                "SELECT username, role FROM members WHERE organization = %s ORDER BY username", [organization]
            )
            return dict(rows.fetchall())

    def _update(self, organization: str, username: str, role: Role | None, reason: str | None) -> None:
        """Change a member's role, or remove the member if `role` is None."""
        with connect() as db:
            if not db.execute("SELECT 1 FROM organizations WHERE slug = %s FOR UPDATE", [organization]).fetchone():
                raise LookupError(f"no organization {organization}")
            logged = db.execute(
                "INSERT INTO audit_log VALUES (%s, %s, %s, %s, %s) ON CONFLICT (request_id) DO NOTHING",
                [self.message.id, organization, username, role, reason],
            )
            if not logged.rowcount:
                return
            rows = db.execute("SELECT username, role FROM members WHERE organization = %s", [organization])
            roles = dict(rows.fetchall())
            if username not in roles:
                raise LookupError(f"{username} is not a member of {organization}")
            admins = [name for name in roles if roles[name] == "admin"]
            if role != "admin" and admins == [username]:
                raise ValueError("an organization needs at least one admin")
            if role is None:
                db.execute("DELETE FROM members WHERE organization = %s AND username = %s", [organization, username])
            else:
                db.execute(
                    "UPDATE members SET role = %s WHERE organization = %s AND username = %s",
                    [role, organization, username],
                )
