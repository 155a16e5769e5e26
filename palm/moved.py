"""Converts the pickles of earlier releases, such as the payloads of queued tasks, as they are loaded.

A pickle names the module that defined each class, and has the attributes that the class had then. Only the modules that
the pickle of a public value can name are listed here. No program may import them.
"""

from __future__ import annotations

import dataclasses
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

MOVED = {
    "palm.aclient": ["palm.client.aclient"],
    "palm.jobs": ["palm.messaging.jobs.job"],
    "palm.servers": ["palm.server.servers"],
    "palm.store": ["palm.messaging.store.handles"],
    "palm.client.connectors.files": ["palm.connectors.files.connector"],
    "palm.client.connectors.kafka": ["palm.connectors.kafka.connector"],
    "palm.client.connectors.kafka_topic": ["palm.connectors.kafka.kafka_topic"],
    "palm.client.connectors.query": ["palm.connectors.sql.query"],
    "palm.client.connectors.readers": ["palm.connectors.files.read_options"],
    "palm.client.connectors.sql": ["palm.connectors.sql.database"],
    "palm.client.connectors.table": ["palm.connectors.sql.table"],
    "palm.client.durable.connector": ["palm.named_jobs.connector", "palm.named_jobs.unreadable"],
    "palm.client.durable.jobs": ["palm.named_jobs.jobs"],
    "palm.client.durable.run": ["palm.named_jobs.run"],
    "palm.client.durable.streams.reading": ["palm.named_jobs.streams.reading"],
    "palm.client.durable.unreadable": ["palm.named_jobs.unreadable"],
    "palm.client.jobs": ["palm.messaging.jobs.job"],
    "palm.client.jobs.job": ["palm.messaging.jobs.job"],
    "palm.client.jobs.message_outcomes": ["palm.messaging.jobs.message_outcomes"],
    "palm.client.message_outcomes": ["palm.messaging.jobs.message_outcomes"],
    "palm.client.middleware": ["palm.messaging.middleware"],
    "palm.client.store": ["palm.messaging.store.handles"],
    "palm.client.store.handles": ["palm.messaging.store.handles"],
    "palm.client.tasks.handles": ["palm.tasks.handles"],
    "palm.client.tasks.records": ["palm.tasks.records"],
    "palm.client.tasks.schedules": ["palm.tasks.schedules"],
    "palm.client_core.jobs.job": ["palm.messaging.jobs.job"],
    "palm.client_core.jobs.message_outcomes": ["palm.messaging.jobs.message_outcomes"],
    "palm.client_core.middleware": ["palm.messaging.middleware"],
    "palm.client_core.store.handles": ["palm.messaging.store.handles"],
    "palm.connectors.kafka_topic": ["palm.connectors.kafka.kafka_topic"],
    "palm.connectors.query": ["palm.connectors.sql.query"],
    "palm.connectors.read_options": ["palm.connectors.files.read_options"],
    "palm.connectors.table": ["palm.connectors.sql.table"],
    "palm.observe.ledger": ["palm.core.ledger"],
    "palm.runtime.user_code.health_checks": ["palm.runtime.user_code.lifecycle.health_checks"],
    "palm.runtime.user_code.options": ["palm.runtime.user_code.declarations.options"],
    "palm.runtime.user_code.rpc": ["palm.runtime.user_code.declarations.rpc"],
    "palm.testing.reproduction.isolation": ["palm.testing.reproduction.child_process"],
    "palm.wire.declared": ["palm.payloads.declared"],  # has the type of a field of `JobInfo`
}
"""The modules that now define the classes and functions of each former module."""


def find_former(name: str) -> ModuleSpec | None:
    """Return the spec of a former module, or of an empty package above one. Returns None for any other name."""
    is_package = any(former.startswith(f"{name}.") for former in MOVED)
    if not is_package and name not in MOVED:
        return None
    return ModuleSpec(name, _FormerModuleLoader(), is_package=is_package)


def current_files_state(state: dict[str, Any]) -> dict[str, Any]:
    """Convert the attributes of a `Files`. Release 0.3.0 kept `chunk` apart from the other options."""
    if "_chunk" not in state:
        return state
    state = dict(state)
    state["_options"] = dataclasses.replace(state["_options"], chunk=state.pop("_chunk"))
    return state


def current_kafka_state(state: dict[str, Any]) -> dict[str, Any]:
    """Convert the attributes of a `Kafka`. Release 0.3.0 kept the topic's settings in separate ones."""
    if not isinstance(state["_topic"], str):
        return state
    from palm.connectors.kafka.kafka_topic import Topic, normalized_config  # its package imports this module

    config = dict(state["_config"])
    servers = config.pop("bootstrap.servers")
    defaults = Topic(servers, "", None, {}).config.items()
    own = normalized_config({name: value for name, value in config.items() if (name, value) not in defaults})
    return state | {"_topic": Topic(servers, state["_topic"], state["_partition"], own)}


class _FormerModuleLoader(Loader):
    def exec_module(self, module: ModuleType) -> None:
        for current in map(import_module, MOVED.get(module.__name__, ())):
            vars(module).update({name: value for name, value in vars(current).items() if callable(value)})
