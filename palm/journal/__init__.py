"""The journal's schema, and its implementations for SQLite and PostgreSQL. See `palm.ports.journal`."""
