"""A plugin that runs tests in the order of the command line. pytest-django would run the database tests first."""

import pytest


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items):
    collected = list(items)
    yield
    items.sort(key=collected.index)
