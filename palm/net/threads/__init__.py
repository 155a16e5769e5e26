"""The threads and event loops on which PALM and user code run."""
