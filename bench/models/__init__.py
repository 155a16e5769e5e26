"""Benchmarks of a batched model behind HTTP, beside FastAPI, LitServe and BentoML."""
