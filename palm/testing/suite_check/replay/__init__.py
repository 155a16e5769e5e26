"""The work of a forked child: replaying recorded requests in the simulator, and judging the outcomes."""
