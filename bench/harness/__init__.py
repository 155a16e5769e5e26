"""The machinery that all benchmarks share: processes, rounds, figures and the manual's tables."""
