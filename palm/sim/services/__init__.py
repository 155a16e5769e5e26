"""Simulated services, which unchanged client libraries reach through simulated sockets."""
