"""Tells the attributes that an ORM puts in a model class from those that the user keeps there, such as a cache.

Fields, managers and `_meta` are tied to the ORM's registry of models, which all processes share, so they must be shared
too. They are recognized by their values, because an ORM adds more whenever another model refers to this one.
"""

from __future__ import annotations

import sys
from functools import lru_cache, partialmethod

from palm.sim.libraries.sqlalchemy.orm import is_mapped
from palm.sim.user_code.user_files import package_of


def is_django_model(value: object) -> bool:
    return issubclass(type(value), getattr(sys.modules.get("django.db.models.base"), "ModelBase", ()))


def is_peewee_database(value: object) -> bool:
    return issubclass(type(value), getattr(sys.modules.get("peewee"), "Database", ()))


def is_model(kind: type) -> bool:
    """Whether a class is a model of Django, or a declarative one of SQLAlchemy."""
    metaclass: type = type(kind)
    return is_django_model(kind) or any(package_of(base) == "sqlalchemy" for base in metaclass.__mro__)


def is_migration_step(value: object) -> bool:
    """Whether a value is an operation in a Django migration.

    No request changes one, and their fields can make up most of the mutable objects in an application's modules.
    """
    return issubclass(type(value), getattr(sys.modules.get("django.db.migrations.operations.base"), "Operation", ()))


def belongs_to_orm(value: object) -> bool:
    """Whether a model's attribute is one of the ORM's, or a descriptor of another library that extends the ORM."""
    kind: type = type(value)
    return _is_orm_class(kind)


@lru_cache(maxsize=4096)
def _is_orm_class(kind: type) -> bool:
    if issubclass(kind, type | partialmethod):  # such as `DoesNotExist` and `get_status_display`
        return True
    query_set = getattr(sys.modules.get("django.db.models.query"), "QuerySet", ())
    if is_django_model(kind) or is_mapped(kind) or issubclass(kind, query_set):  # rows that the user has cached
        return False
    is_foreign_descriptor = hasattr(kind, "__get__") and package_of(kind) not in sys.stdlib_module_names
    return is_foreign_descriptor or any(package_of(base) in ("django", "sqlalchemy") for base in kind.__mro__)
