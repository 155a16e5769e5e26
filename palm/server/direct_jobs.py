"""Lets an instance that was started with `--allow-files` run the splits of direct jobs."""

from __future__ import annotations

from palm.core.text.names import SPLIT
from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.declarations.functions import Tracing
from palm.runtime.user_code.function_stats import FunctionStats
from palm.runtime.user_code.process_context import ProcessContext


def serve_splits(instance: ServerInstance, context: ProcessContext, tracing: Tracing | None = None) -> None:
    """Call this function before the instance starts. Only the simulator passes `tracing`."""
    if not instance.settings.allow_files:
        return
    # Imported late, because most servers use no files.
    from palm.direct.worker.queue import SplitQueue
    from palm.direct.worker.worker import Worker

    instance.invoker.stats_of[SPLIT] = FunctionStats()
    instance.invoker.queues[SPLIT] = SplitQueue(Worker(instance, context.world("files").create_signal, tracing))
