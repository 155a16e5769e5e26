"""`Query` and `Table`, the source and sink for SQLite and PostgreSQL."""

from palm.connectors.sql.database import UserDatabase as UserDatabase
