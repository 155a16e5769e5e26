"""The client engine, and the cluster operations that are built on it."""
