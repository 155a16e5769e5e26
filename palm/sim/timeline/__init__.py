"""Records what user code does in a run, and explains it in the user's terms."""
