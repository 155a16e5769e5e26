"""Service discovery, registration and leader election on top of the registry port."""
