"""Watches the requests and the SQL of ordinary tests, without changing their results."""
