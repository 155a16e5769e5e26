"""Sees the mutations that graphql-core executes, which Graphene, Strawberry and Ariadne are built on.

The text of a request would not do, because it may hold several operations, or only the hash of a stored query.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

OnField = Callable[[str, int, bool], None]
"""Receives the name of a field, its depth, which is 1 for the mutation itself, and whether it has arguments."""
_INCOMPLETE = (AttributeError, IndexError, TypeError)
"""The errors for an `info` that a test has filled with placeholders."""


def watch_mutations(on_field: OnField, graphql: Any) -> None:
    """Report each field of a mutation before its resolver runs.

    Every executor creates the resolver's `info` at that moment, although their own methods differ.
    """

    def report(info: Any, *args: Any, **options: Any) -> None:
        with suppress(*_INCOMPLETE):
            if info.operation.operation is graphql.OperationType.MUTATION:
                on_field(info.field_name, len(info.path.as_list()), bool(info.field_nodes[0].arguments))

    def report_in_version_2(info: Any, *args: Any, **options: Any) -> None:
        real(info, *args, **options)
        with suppress(*_INCOMPLETE):
            if info.operation.operation == "mutation":
                on_field(info.field_name, len(info.path), bool(info.field_asts[0].arguments))

    if hasattr(graphql, "ResolveInfo"):
        real, graphql.ResolveInfo.__init__ = graphql.ResolveInfo.__init__, report_in_version_2
    else:
        graphql.GraphQLResolveInfo.__init__ = report  # a named tuple has its values already
