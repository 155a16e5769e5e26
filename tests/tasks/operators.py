"""The commands, methods, routes and buttons that repair tasks, each with its defaults, on a simulated journal."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from urllib.parse import quote

from aiohttp.test_utils import make_mocked_request

from palm.cli import tasks as tasks_command
from palm.cli.parser import CommandParser
from palm.errors import BadRequest
from palm.gateway.guard import _GRANTED
from palm.gateway.remote import RemoteClient
from palm.gateway.tasks import TaskRoutes
from palm.gateway.tokens import Scope
from palm.tasks.table import TaskTable
from palm.testing import Simulation
from palm.testing.simulate import CLIENT_HOST, RecordedAsyncClient
from tests.tasks.steps import on_table


def palm_tasks(table: TaskTable, words: list[str]) -> str:
    """Run `palm tasks` on a simulated journal, and return its output, notices and error."""
    parser = CommandParser(prog="palm tasks")
    tasks_command.add_arguments(parser)
    args = parser.parse_args(words)
    with redirect_stderr(StringIO()) as output, redirect_stdout(output):
        try:
            args.action(table, args)
        except BadRequest as error:
            print(f"palm tasks: {error}")
    return output.getvalue()


def commands_in(text: str) -> list[str]:
    """Return the arguments of each `palm tasks` that the text suggests."""
    commands = re.findall("`palm tasks ([^`]*)`", text)
    assert len(commands) == text.count("palm tasks "), f"a suggestion lacks its backticks: {text}"
    return commands


class SimulatedGatewayClient(RecordedAsyncClient, RemoteClient):
    """The gateway's client, which the simulation closes like its own."""


class Operator:
    """Acts through every interface. Each method returns all that the operator is told."""

    def __init__(self, sim: Simulation) -> None:
        self.sim, self.client, self.async_client = sim, sim.client(), sim.async_client()
        gateway = TaskRoutes(sim._start_client(SimulatedGatewayClient, CLIENT_HOST, "gateway"), None, None)
        self.handlers = {route.path: route.handler for _, route in gateway.routes() if route.method == "POST"}

    def shell(self, *words: str) -> str:
        return on_table(self.client, palm_tasks, list(words))

    def python(self, work: Callable[[], object]) -> str:
        try:
            work()
        except BadRequest as error:
            return str(error)
        return ""

    def post(self, route: str, query: str = "", **path: str) -> str:
        async def handle() -> str:
            request = make_mocked_request("POST", f"/?{query}", match_info=path)
            request[_GRANTED] = ~Scope.NONE
            try:
                return (await self.handlers[route](request)).text
            except BadRequest as error:
                return str(error)

        return self.sim.complete(handle())


REPLAYS_BY_ID: dict[str, Callable[[Operator, str], str]] = {
    "replay ID": lambda operator, id: operator.shell("replay", id),
    "Task.replay": lambda operator, id: operator.python(operator.client.task(id).replay),
    "AsyncTask.replay": lambda operator, id: operator.python(
        lambda: operator.sim.complete(operator.async_client.task(id).replay())
    ),
    "POST /tasks/ID/replay": lambda operator, id: operator.post("/tasks/{id:[^/]+}/replay", id=id),
    "the Replay button": lambda operator, id: operator.post("/task/replay", f"id={quote(id)}"),
}

BULK_CANCELS: dict[str, Callable[[Operator], str]] = {
    "cancel --all": lambda operator: operator.shell("cancel", "--all"),
    "cancel --all --state": lambda operator: operator.shell("cancel", "--all", "--state", "waiting"),
    "POST /tasks/cancel": lambda operator: operator.post("/tasks/cancel", "state=waiting"),
}
