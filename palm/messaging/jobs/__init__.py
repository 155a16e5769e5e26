"""Jobs: reading their payloads, and buffering, ordering and iterating over their results."""
