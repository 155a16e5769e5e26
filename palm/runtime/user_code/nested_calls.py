"""Records a function's nested calls, so that its failure can say whether an `at_most_once` function may have run."""

from __future__ import annotations

from collections.abc import Callable

from palm.core.message import Failure
from palm.core.route import Route, Stage
from palm.errors import HandlerFailed, PalmError


class NestedCalls:
    """The calls that a function has made for one message. Any thread may add to them."""

    def __init__(self) -> None:
        self.gave_up_at: int | None = None
        """The time (ns) at which a call first raised because its time was up. Later calls are clean-up."""
        self.is_interruption_logged = False
        self.refused_count = 0
        """How many calls of an abandoned generator were refused, apart from clean-up."""
        self.reader_left_at: int | None = None
        """The time (ns) at which a generator's call first noticed that the reader of its stream had left."""
        self.enqueued_routes: dict[int, dict[str, str]] = {}
        """For each try of a task's function, the route of each id that it has enqueued."""
        self._pending: dict[object, Route] = {}
        self._ran: set[Stage] = set()
        self._has_deeper_run = False
        self._is_at_most_once: Callable[[Stage], bool] = lambda stage: False

    def is_in_progress(self) -> bool:
        return bool(self._pending)

    def begin(self, route: Route, is_at_most_once: Callable[[Stage], bool]) -> object:
        """Record a call, and return the token for `end`. `is_at_most_once` is used later, because the options of a
        function are unknown until its server has been found.
        """
        token, self._is_at_most_once = object(), is_at_most_once
        self._pending[token] = route
        return token

    def end(self, token: object, error: BaseException | None = None) -> None:
        if isinstance(error, HandlerFailed) and error._ran_at_most_once:
            self._has_deeper_run = True
        if isinstance(error, HandlerFailed) or not (isinstance(error, PalmError) and error.definite):
            self._ran.update(self._pending[token])
        del self._pending[token]

    def annotate(self, failure: Failure) -> Failure:
        """Return the function's failure with `ran_at_most_once` set."""
        stages = [stage for route in self._pending.copy().values() for stage in route] + list(self._ran)
        return failure._replace(ran_at_most_once=self._has_deeper_run or any(map(self._is_at_most_once, stages)))
