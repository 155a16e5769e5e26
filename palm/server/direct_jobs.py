"""Lets an instance run the splits of direct jobs, shipped or not."""

from __future__ import annotations

from palm.direct.worker.queue import SplitQueue  # after `pip install --upgrade`, a later import would mix two releases
from palm.direct.worker.worker import Worker
from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.declarations.functions import Tracing
from palm.runtime.user_code.function_stats import FunctionStats
from palm.runtime.user_code.process_context import ProcessContext


def serve_splits(instance: ServerInstance, context: ProcessContext, tracing: Tracing | None = None) -> None:
    """Call this function before the instance starts. Only the simulator passes `tracing`."""
    if not instance.settings.split_functions:
        return
    queue = SplitQueue(Worker(instance, context.world("files").create_signal, tracing))
    for function in instance.settings.split_functions:
        instance.invoker.stats_of[function] = FunctionStats()
        instance.invoker.queues[function] = queue
