"""The simulated host: scheduler, network, machines and processes."""
