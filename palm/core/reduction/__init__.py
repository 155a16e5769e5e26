"""Folds messages into partial results on a reducing server."""
