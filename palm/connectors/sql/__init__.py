"""`Query` and `Table`, the source and sink for SQLite and PostgreSQL."""

from palm.connectors.sql.database import UserDatabase as UserDatabase
from palm.connectors.sql.query import Query
from palm.connectors.sql.table import Table

# Pickles name these classes by their modules in 0.6.0, so that releases can exchange them. See `palm.moved`.
UserDatabase.__module__ = "palm.connectors.sql"
Query.__module__ = "palm.connectors.query"
Table.__module__ = "palm.connectors.table"
