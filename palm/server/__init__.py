"""The server base classes that users subclass."""
