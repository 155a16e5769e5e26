"""The HTTP, WebSocket and gRPC gateway, and its dashboard. Requires the `gateway` extra."""
