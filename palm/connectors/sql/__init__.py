"""`Query` and `Table`, the source and sink for SQLite and PostgreSQL."""

from palm.connectors.sql.database import UserDatabase as UserDatabase

# Stored pickles name this package. The module that a class names must be loaded, or cloudpickle copies the class.
UserDatabase.__module__ = "palm.connectors.sql"
