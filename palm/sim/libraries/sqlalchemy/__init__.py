"""SQLAlchemy's engines, sessions and mappings."""
