"""The parts that `checker` and `suite_check` share. Each of them reaches its own verdicts."""
