"""The transport port on ZeroMQ: sockets, reconnection, authentication and backpressure."""
