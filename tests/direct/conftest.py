"""The fixtures of the tests of direct jobs."""

from tests.connectors.conftest import sim  # noqa: F401  # a fixture
