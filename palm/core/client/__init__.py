"""The state machine of a client: sending messages, choosing instances, and resending what is lost."""
