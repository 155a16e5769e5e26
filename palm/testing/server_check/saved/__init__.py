"""The calls that a team's tests have made, as examples for `palm check`.

`saving` is the pytest plugin behind `--palm-save-calls`, and `records` is the format of its file. For `--examples`,
`references` finds the ids that one call has taken from another, and `choice` picks the calls to check.
"""
