"""Load balancing, flow control and fair queueing of messages. See docs/internals/scheduling.md."""
