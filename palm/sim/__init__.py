"""The deterministic simulator: its scheduler, network, machines and processes."""
