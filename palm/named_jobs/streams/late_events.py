"""Logs the first late event of each stage in a run. A stream would otherwise lose them without a sign."""

from __future__ import annotations

import logging
import shlex
from typing import Iterable

from palm.core.text.printable import log_text
from palm.errors import LateEvent
from palm.named_jobs.streams.set_aside import SetAside


class LateEventLog:
    def __init__(self, job_name: str) -> None:
        self._job_name = job_name
        self._logged_stages: set[int] = set()

    def log_first(self, events: Iterable[SetAside]) -> None:
        """Log each of these events that is the first late one of its stage. Its error says how to prevent more."""
        for event in events:
            if event.stage in self._logged_stages or event.is_postponed or not isinstance(event.error, LateEvent):
                continue
            self._logged_stages.add(event.stage)
            name = shlex.quote(self._job_name)
            logging.getLogger("palm.client").warning(
                "job %r: %s. The journal keeps late events: `palm jobs retry %s --late` replays them, and "
                "`palm jobs show %s` counts them. No more are logged for this stage",
                self._job_name,
                log_text(event.error),
                name,
                name,
            )
