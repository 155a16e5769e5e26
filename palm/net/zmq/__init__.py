"""The ZeroMQ transport: sockets, reconnection, authentication and backpressure."""
