"""`explore` can be added to a test that already has other decorators."""

import os
from functools import wraps
from unittest.mock import patch

import pytest

from palm import RegisteredServer
from palm.testing import explore

pytestmark = pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning")
briefly = explore(budget_s=0.01)


class Home(RegisteredServer):
    def login(self, _: str) -> str:
        return os.getlogin()


@pytest.fixture
def client(sim):
    sim.serve(Home)
    return sim.client()


def assert_patched(getlogin, client):
    getlogin.return_value = "ann"
    assert client.call("home.login", "", returns=str) == "ann"


@briefly
@patch("os.getlogin")
def test_function_gets_its_mock_and_fixtures(getlogin, sim, client):
    assert_patched(getlogin, client)


class TestMethods:
    @briefly
    @patch("os.getlogin")
    def test_method_gets_its_mock_and_fixtures(self, getlogin, client):
        assert_patched(getlogin, client)


@pytest.mark.parametrize(
    "function",
    [
        lambda *args, **kwargs: [*args, kwargs["c"]],
        lambda a, /, b, c: [a, b, c],
        lambda sim, a, b, c: [a, b, c],
        lambda a, sim, b, *, c: [a, b, c],
    ],
)
def test_each_argument_reaches_its_parameter(function):
    results = []

    @wraps(function)
    def test(*args, **kwargs):
        results.append(function(*args, **kwargs))

    briefly(test)(1, 2, c=3)
    assert results[0] == [1, 2, 3]


@pytest.mark.parametrize("parameters", ["", "sim,", "sim, *args,", "other,", "other, *args,", "*, sim,"])
def test_a_wrapper_without_room_for_a_positional_argument_gets_it_by_name(parameters):
    results = []
    wrapper = eval(f"lambda {parameters} **kwargs: results.append(kwargs['number'])", {"results": results})
    test = wraps(lambda number, other, sim: None)(wrapper)
    briefly(test)(1, other=2)
    assert results[0] == 1
