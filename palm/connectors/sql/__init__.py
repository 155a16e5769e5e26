"""`Query` and `Table`, the source and sink for SQLite and PostgreSQL."""

from palm.connectors.sql.database import UserDatabase as UserDatabase

# Pickles name a module from which 0.6.0 can import the class too. It must be loaded, or cloudpickle copies the class.
UserDatabase.__module__ = "palm.connectors.sql"
