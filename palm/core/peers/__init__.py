"""Connections between processes: addresses, heartbeats, failure detection and leader election terms."""
