"""The search that a `ModelMachine`'s `TestCase` makes: saved steps, random examples, the sweep, and shrinking.

All of them produce plain steps, which `steps.run_steps` runs. Start reading at `driver`.
"""
