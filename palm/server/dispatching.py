"""Starts the dispatcher of background tasks in a server's process."""

from __future__ import annotations

from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.process_context import ProcessContext
from palm.server.nested import new_core
from palm.tasks.dispatch.dispatcher import Dispatcher


def start_dispatcher(instance: ServerInstance, context: ProcessContext) -> None:
    """Start the dispatcher, which runs background tasks on this instance until `context` is closed.

    Call this function after the instance has registered.
    """
    dispatcher = Dispatcher(new_core(context, "tasks"), instance)
    context.dispatcher = context.get_or_create(Dispatcher, lambda _: dispatcher)
    dispatcher.start()
