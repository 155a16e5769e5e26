"""The internals of a client, and the administrative operations that use a client, such as restarting a server."""
