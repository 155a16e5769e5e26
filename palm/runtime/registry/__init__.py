"""Service discovery, registration and leader election on top of the `Registry` interface."""
