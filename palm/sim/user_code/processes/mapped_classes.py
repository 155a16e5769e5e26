"""Recognises the classes that SQLAlchemy has mapped, which need not have a metaclass."""

from __future__ import annotations


def is_mapped(kind: type) -> bool:
    """Whether SQLAlchemy has mapped a class, in any style."""
    return "_sa_class_manager" in vars(kind)
