"""Simulated HTTP and Redis services, which unchanged client libraries reach through simulated sockets."""
