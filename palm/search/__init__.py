"""The engine that `@explore`, a model's sweep and `palm simulate --explore` share. See docs/internals/searches.md."""
