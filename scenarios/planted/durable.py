"""Planted bugs in named jobs, which record their progress so that they can resume after a restart."""

from __future__ import annotations

from palm.lab.mutation import prepend, replace_result
from palm.lab.planted import Planted

BUGS = (
    Planted(
        "restart-skips-unfinished-messages",
        "named_jobs.reader:Reader._resume",
        prepend("self._open_messages.chunks.clear()"),
        "a restarted job continues at the source's position, and forgets the messages that were in flight",
        {"durable/batch": "program"},
    ),
    Planted(
        "commit-repeated-after-a-lost-reply",
        "named_jobs.commit:Commit._fence",
        replace_result("True"),
        "a commit whose reply was lost is applied twice",
        {"durable/batch": "program"},
    ),
    Planted(
        "lost-commits-go-unnoticed",
        "named_jobs.job_journal:JobJournal._check_history",
        prepend("return"),
        "a job takes the commits that the journal has lost for applied, and skips all later ones",
        {"durable/failover": "program"},
    ),
    Planted(
        "acknowledged-before-the-commit",
        "named_jobs.commit:ackable_position",
        replace_result("(claim.sent, claim.position)"),
        "the source is acknowledged when its records have been read, and not when they have ended",
        {"durable/batch": "program"},
    ),
    Planted(
        "former-owner-commits",
        "named_jobs.commit:Commit._fence",
        prepend("return True"),
        "a client keeps committing after another has taken over its job",
        {"durable/takeover": "program"},
    ),
    Planted(
        "watermark-lost-at-a-restart",
        "named_jobs.streams.stages:WatermarkedStage._load_watermarks",
        prepend("return"),
        "a restarted stream forgets its watermark, and opens closed windows again",
        {"durable/stream": "program"},
    ),
)
