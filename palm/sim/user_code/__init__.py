"""The sandbox that runs user code deterministically inside simulated processes."""
