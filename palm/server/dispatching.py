"""Starts the dispatcher of background tasks in a server's process."""

from __future__ import annotations

from typing import Mapping

from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.declarations.capacity import capacity_of
from palm.runtime.user_code.declarations.functions import Function
from palm.runtime.user_code.process_context import ProcessContext
from palm.server.nested import new_core
from palm.tasks.dispatcher import Dispatcher


def start_dispatcher(instance: ServerInstance, functions: Mapping[str, Function], context: ProcessContext) -> None:
    """Start the dispatcher, which sends background tasks to this server's functions when the tasks become due. The
    dispatcher runs until the process context `context` is closed.

    Call this function after the instance has registered.
    """
    traits = instance.settings.traits
    limits = {name: capacity_of(function, traits) for name, function in functions.items()}
    dispatcher = Dispatcher(
        new_core(context, "tasks"), instance.name, instance.host.transport.peer, limits, instance.cancel_tasks
    )
    context.dispatcher = context.get_or_create(Dispatcher, lambda _: dispatcher)
    dispatcher.start()
