"""The state machine of a server instance: admitting messages, deduplicating them and forwarding their results."""
