"""Primary-backup replication of a server's key-value store."""
