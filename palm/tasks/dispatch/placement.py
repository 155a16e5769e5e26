"""`Placement`, which says where a lane's tasks run: here, under another server's dispatchers, or through a client."""

from __future__ import annotations

import time
from typing import Mapping, Sequence

from palm.tasks.dispatch.remote_runner import Plan
from palm.tasks.records import Lane
from palm.tasks.roster import Claimable, Member, Roster, can_claim


class Placement:
    """Decides without I/O, from the last heartbeat and from the `plans` that `RemoteRunner` makes."""

    def __init__(self, server: str, dispatcher: str, roster: Roster) -> None:
        self.claimable: Claimable = {}
        """The functions that this dispatcher runs on its own instance."""
        self.has_helpers = False
        """Whether this server has an instance without a dispatcher."""
        self._server = server
        self._dispatcher = dispatcher
        self._roster = roster

    def all_dispatchers(self) -> dict[str, Member]:
        return {**self._roster.others, self._dispatcher: Member(self._server, time.time(), None, self.claimable, ())}

    def needs_plan(self, lane: Lane) -> bool:
        """Whether the lane's route begins here, and this instance cannot simply run all of its tasks."""
        begins_here = lane.queue.server == self._server
        return begins_here and (self.has_helpers or not self.runs_here(lane, {}))

    def runs_here(self, lane: Lane, plans: Mapping[Lane, Plan]) -> bool:
        """Whether `LocalRunner` may run the lane's tasks."""
        if lane.target.server != self._server or not can_claim(self.claimable, lane):
            return False
        if len(lane.queue.route) == 1:
            return True
        if lane.queue.server != self._server:  # the route's first server has checked it, before passing the tasks on
            return True
        return lane in plans and plans[lane].is_stagewise

    def may_run_elsewhere(self, lane: Lane, plans: Mapping[Lane, Plan]) -> bool:
        """Whether the lane's tasks cannot run here, or an instance without a dispatcher has room for some too."""
        return not self.runs_here(lane, plans) or (lane in plans and plans[lane].room != 0)

    def owner_of(self, lane: Lane) -> str:
        """Return the server whose dispatchers should have the lane's tasks."""
        is_here = lane.target.server == self._server and can_claim(self.claimable, lane)
        return self._server if is_here else self._roster.owner_of(lane)

    def can_pass_on(self, lanes: Sequence[Lane], plans: Mapping[Lane, Plan]) -> bool:
        """Whether one of the lanes has room through the client, or may belong to another server."""
        for lane in lanes:
            if lane.queue.server != self._server:  # it cannot run here, so it goes back to its first server
                return True
            if lane in plans and (plans[lane].room or lane.target.server != self._server):
                return True
        return False

    def involves_other_servers(self, lane: Lane) -> bool:
        return any(stage.server != self._server for stage in lane.queue.route)
