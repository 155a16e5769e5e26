"""`Task` and `AsyncTask`, the handles through which programs watch and control one task."""

from __future__ import annotations

import logging
from functools import partial
from typing import Any, Awaitable, Callable

from palm.messaging.steps import Steps, Wake
from palm.tasks.operations import TaskOperations
from palm.tasks.records import TaskInfo
from palm.tasks.replay_notices import refusal_notices
from palm.tasks.states import TaskState
from palm.tasks.table import TaskTable

RunSteps = Callable[[Callable[[Wake], Steps[Any]]], Any]


class _Handle:
    __slots__ = ("_operations", "_run_steps", "_returns", "id")

    def __init__(self, id: str, operations: TaskOperations, run_steps: RunSteps, returns: Any = None) -> None:
        self.id = id
        self._operations = operations
        self._run_steps = run_steps
        self._returns = returns

    def __repr__(self) -> str:
        return f"<task {self.id!r}>"

    def _run(self, method: Callable[[TaskTable, str], Any]) -> Any:
        return self._run_steps(partial(self._operations.run, partial(method, self._operations.table, self.id)))

    def _wait(self, steps: Callable[..., Steps[Any]], returns: Any, timeout: float | None) -> Any:
        return self._run_steps(partial(steps, self.id, self._returns if returns is None else returns, timeout))


class Task(_Handle):
    """A background task in the journal. Get one from `Client.enqueue` or `Client.task`.

    The handle holds only the id, so every use reads the journal. Every use raises `NoSuchTask` if the task does not
    exist, as after its `keep` has passed, and `JournalError` if the journal fails.

    Attributes:
        id: The task's id. Any process can pass it to `Client.task`, and the function sees it as `self.message.id`.
    """

    __slots__ = ()

    @property
    def state(self) -> TaskState:
        """`"waiting"`, `"running"`, `"done"` or `"failed"`. A cancelled task has failed with `JobCancelled`."""
        return self.info().state

    def info(self) -> TaskInfo:
        """Read the task's state, times and error.

        Returns:
            The task as it is now.
        """
        info: TaskInfo = self._run(TaskTable.info)
        return info

    def payload(self) -> bytes:
        """Read the task's payload.

        Returns:
            The payload as it was encoded when the task was enqueued.
        """
        payload: bytes = self._run(TaskTable.payload)
        return payload

    def result(self, timeout: float | None = None, *, returns: Any = None) -> Any:
        """Wait until the task has finished, and return its result.

        Args:
            timeout: Seconds to wait, or 0 to not wait. Defaults to the client's `timeout`, then 60.
            returns: The type to decode the result as. By default it is bytes, or what the method that was passed to
                `enqueue` returns.

        Returns:
            The function's result, or None if it returned None.

        Raises:
            HandlerFailed: The function raised an exception, and has no retries left.
            JobCancelled: The task was cancelled.
            MessageFailed: The task failed in another way, or has several results.
            NoSuchFunction: The server does not have the function.
            WaitTimeout: The task has not finished. The message says why, for example that no dispatcher is running.
        """
        return self._wait(self._operations.result, returns, timeout)

    def results(self, timeout: float | None = None, *, returns: Any = None) -> list[Any]:
        """Wait until the task has finished, and return all its results.

        Use this method instead of `result` if the task can produce several results, as a generator does.

        Args:
            timeout: Seconds to wait, as for `result`.
            returns: The type to decode each result as.

        Returns:
            All results of the task.
        """
        results: list[Any] = self._wait(self._operations.results, returns, timeout)
        return results

    def cancel(self) -> bool:
        """Cancel the task. A waiting task will not run.

        No later stage starts. A generator is closed at its next `yield`, and a function with `process=True` is killed.
        Any other function continues. It can poll `self.message.cancelled`, and so can the nested functions that it is
        waiting for. The task is listed as failed, but counted separately. See docs/tasks.md#cancelling for its replay.

        Returns:
            False if the task had already finished.
        """
        was_cancelled: bool = self._run(TaskTable.cancel)
        return was_cancelled

    def replay(self, *, resume: bool = True, safe: bool = True) -> None:
        """Run a failed or cancelled task again from its failed stage, with the same id and with its retry count reset.

        The tasks that have failed because of it are replayed too, and those that are unsafe are logged instead. It
        waits for an earlier run that has not returned. If a task in its `after` is still failed, it runs only once that
        one is replayed.

        Args:
            resume: If False, start from the first stage, unless an `at_most_once` stage has finished.
            safe: If False, replay the task even if it was compensated, or if its failed stage may have had its effect.

        Raises:
            palm.errors.BadRequest: The task has not failed, its replay is unsafe, or the input of its failed stage is
                missing. The message gives the reason, and the command that forces the replay.
        """
        self._run(partial(_replay, resume=resume, safe=safe))

    def delete(self) -> None:
        """Remove the task from the journal, so that its id can be used again. An unfinished task is cancelled."""
        self._run(TaskTable.delete)


class AsyncTask(_Handle):
    """The asyncio version of `Task`. Get one from `AsyncClient.enqueue` or `AsyncClient.task`."""

    __slots__ = ()

    @property
    def state(self) -> Awaitable[TaskState]:
        """The task's state, which you read with `await task.state`. See `Task.state`."""
        return self._state()

    async def _state(self) -> TaskState:
        return (await self.info()).state

    async def info(self) -> TaskInfo:
        """Read the task's state, times and error. See `Task.info`."""
        info: TaskInfo = await self._run(TaskTable.info)
        return info

    async def payload(self) -> bytes:
        """Read the task's payload. See `Task.payload`."""
        payload: bytes = await self._run(TaskTable.payload)
        return payload

    async def result(self, timeout: float | None = None, *, returns: Any = None) -> Any:
        """Wait until the task has finished, and return its result. See `Task.result`."""
        return await self._wait(self._operations.result, returns, timeout)

    async def results(self, timeout: float | None = None, *, returns: Any = None) -> list[Any]:
        """Wait until the task has finished, and return all its results. See `Task.results`."""
        results: list[Any] = await self._wait(self._operations.results, returns, timeout)
        return results

    async def cancel(self) -> bool:
        """Cancel the task. See `Task.cancel`."""
        was_cancelled: bool = await self._run(TaskTable.cancel)
        return was_cancelled

    async def replay(self, *, resume: bool = True, safe: bool = True) -> None:
        """Run a failed or cancelled task again. See `Task.replay`."""
        await self._run(partial(_replay, resume=resume, safe=safe))

    async def delete(self) -> None:
        """Remove the task from the journal. See `Task.delete`."""
        await self._run(TaskTable.delete)


def _replay(table: TaskTable, id: str, *, resume: bool, safe: bool) -> None:
    for notice in refusal_notices(table.replay(id, resume=resume, safe=safe), [id]):
        logging.getLogger("palm.tasks").warning("%s", notice)
