"""The HTTP, WebSocket and gRPC gateway, and its dashboard. Requires `pip install 'palm-cluster[gateway]'`."""
