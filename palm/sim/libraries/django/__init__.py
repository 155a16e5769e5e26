"""Django's settings, databases, caches and request handlers."""
