"""The interfaces (ports) between PALM's protocol code and its environment, which is either real or simulated."""
