"""Compares the outcomes of runs, and reports their differences. Each tool reaches its own verdicts from them.

`state` reads what a run has left behind as `facts`, and `outcomes` masks their ids and times and compares them.
`finding_text` describes a difference, and `accepted` lists the findings that the user has accepted.
"""
