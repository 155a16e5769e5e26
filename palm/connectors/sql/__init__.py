"""`Query` and `Table`, the source and sink for SQLite and PostgreSQL."""

from palm.connectors.sql.database import UserDatabase as UserDatabase  # pickles of 0.6.0 name the class here
