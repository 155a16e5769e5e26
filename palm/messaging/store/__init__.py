"""The handles on a server's key-value store, and the operations that they share."""
