"""The two ends of one live stream. See docs/internals/fan-out.md#live-streams."""
