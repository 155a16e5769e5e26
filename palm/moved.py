"""Keeps the imports and pickles of earlier releases working after their modules have moved.

A pickle names the module that defined each class, so even a program that uses only public names depends on these.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

RENAMED = {
    "palm.cli.check_loading": "palm.cli.check.loading",
    "palm.cli.check_report": "palm.cli.check.report",
    "palm.cli.simulate_guard": "palm.cli.simulate.guard",
    "palm.cli.simulate_real": "palm.cli.simulate.real",
    "palm.cli.simulate_report": "palm.cli.simulate.report",
    "palm.cli.simulate_score": "palm.cli.simulate.score",
    "palm.cli.simulate_shrink": "palm.cli.simulate.shrink",
    "palm.cli.simulate_stdin": "palm.cli.simulate.stdin",
    "palm.cli.simulate_sweep": "palm.cli.simulate.sweep",
    "palm.cli.verdict": "palm.cli.simulate.verdict",
    "palm.client_core": "palm.messaging",
    "palm.connectors.arrow_columns": "palm.connectors.files.formats.arrow_columns",
    "palm.connectors.arrow_lines": "palm.connectors.files.formats.arrow_lines",
    "palm.connectors.block": "palm.connectors.files.formats.block",
    "palm.connectors.column_mapping": "palm.connectors.sql.column_mapping",
    "palm.connectors.csv_cells": "palm.connectors.files.formats.csv_cells",
    "palm.connectors.csv_dialect": "palm.connectors.files.formats.csv_dialect",
    "palm.connectors.csv_rows": "palm.connectors.files.formats.csv_rows",
    "palm.connectors.csv_writer": "palm.connectors.files.formats.csv_writer",
    "palm.connectors.file_sink": "palm.connectors.files.sink.file_sink",
    "palm.connectors.file_source": "palm.connectors.files.source.file_source",
    "palm.connectors.files.arrow_columns": "palm.connectors.files.formats.arrow_columns",
    "palm.connectors.files.arrow_lines": "palm.connectors.files.formats.arrow_lines",
    "palm.connectors.files.arrow_values": "palm.connectors.files.formats.arrow_values",
    "palm.connectors.files.block": "palm.connectors.files.formats.block",
    "palm.connectors.files.chunks": "palm.connectors.files.source.chunks",
    "palm.connectors.files.csv_cells": "palm.connectors.files.formats.csv_cells",
    "palm.connectors.files.csv_dialect": "palm.connectors.files.formats.csv_dialect",
    "palm.connectors.files.csv_rows": "palm.connectors.files.formats.csv_rows",
    "palm.connectors.files.csv_writer": "palm.connectors.files.formats.csv_writer",
    "palm.connectors.files.file_sink": "palm.connectors.files.sink.file_sink",
    "palm.connectors.files.file_source": "palm.connectors.files.source.file_source",
    "palm.connectors.files.finished_files": "palm.connectors.files.source.finished_files",
    "palm.connectors.files.folder_layout": "palm.connectors.files.sink.folder_layout",
    "palm.connectors.files.folder_records": "palm.connectors.files.sink.sink_state",
    "palm.connectors.files.incremental_source": "palm.connectors.files.source.incremental_source",
    "palm.connectors.files.kept_schema": "palm.connectors.files.sink.kept_schema",
    "palm.connectors.files.line_batches": "palm.connectors.files.formats.line_batches",
    "palm.connectors.files.locations": "palm.connectors.files.storage.locations",
    "palm.connectors.files.many_files": "palm.connectors.files.storage.many_files",
    "palm.connectors.files.member_reader": "palm.connectors.files.storage.member_reader",
    "palm.connectors.files.merge_progress": "palm.connectors.files.sink.merge_progress",
    "palm.connectors.files.parquet": "palm.connectors.files.formats.parquet",
    "palm.connectors.files.parquet_checksum": "palm.connectors.files.source.parquet_checksum",
    "palm.connectors.files.parquet_chunks": "palm.connectors.files.formats.parquet_chunks",
    "palm.connectors.files.parquet_encodings": "palm.connectors.files.formats.parquet_encodings",
    "palm.connectors.files.parquet_writer": "palm.connectors.files.formats.parquet_writer",
    "palm.connectors.files.partition_tables": "palm.connectors.files.sink.partition_tables",
    "palm.connectors.files.partitioning": "palm.connectors.files.sink.partitioning",
    "palm.connectors.files.partitions": "palm.connectors.files.source.partitions",
    "palm.connectors.files.readers": "palm.connectors.files.formats.readers",
    "palm.connectors.files.record_folder": "palm.connectors.files.sink.record_folder",
    "palm.connectors.files.replacement": "palm.connectors.files.sink.replacement",
    "palm.connectors.files.result_tables": "palm.connectors.files.formats.result_tables",
    "palm.connectors.files.row_groups": "palm.connectors.files.formats.row_groups",
    "palm.connectors.files.source_end": "palm.connectors.files.sink.source_end",
    "palm.connectors.files.table_chunks": "palm.connectors.files.source.table_chunks",
    "palm.connectors.files.table_parts": "palm.connectors.files.sink.table_parts",
    "palm.connectors.files.table_schema": "palm.connectors.files.formats.table_schema",
    "palm.connectors.files.text": "palm.connectors.files.formats.text",
    "palm.connectors.files.writers": "palm.connectors.files.formats.writers",
    "palm.connectors.kafka_sink": "palm.connectors.kafka.kafka_sink",
    "palm.connectors.kafka_source": "palm.connectors.kafka.kafka_source",
    "palm.connectors.kafka_topic": "palm.connectors.kafka.kafka_topic",
    "palm.connectors.locations": "palm.connectors.files.storage.locations",
    "palm.connectors.member_reader": "palm.connectors.files.storage.member_reader",
    "palm.connectors.merge_progress": "palm.connectors.files.sink.merge_progress",
    "palm.connectors.parquet": "palm.connectors.files.formats.parquet",
    "palm.connectors.parquet_writer": "palm.connectors.files.formats.parquet_writer",
    "palm.connectors.partitions": "palm.connectors.files.source.partitions",
    "palm.connectors.query": "palm.connectors.sql.query",
    "palm.connectors.read_options": "palm.connectors.files.read_options",
    "palm.connectors.readers": "palm.connectors.files.formats.readers",
    "palm.connectors.stored_keys": "palm.connectors.sql.stored_keys",
    "palm.connectors.table": "palm.connectors.sql.table",
    "palm.connectors.text": "palm.connectors.files.formats.text",
    "palm.connectors.writers": "palm.connectors.files.formats.writers",
    "palm.named_jobs.merge_feed": "palm.named_jobs.merge.feed",
    "palm.named_jobs.merge_partitions": "palm.named_jobs.merge.partitions",
    "palm.named_jobs.merge_payloads": "palm.named_jobs.merge.payloads",
    "palm.observe.ledger": "palm.core.ledger",
    "palm.observe.log_ring": "palm.runtime.logs.ring",
    "palm.observe.logged_exception": "palm.runtime.logs.logged_exception",
    "palm.observe.machine": "palm.net.system.machine",
    "palm.observe.quantiles": "palm.runtime.user_code.quantiles",
    "palm.observe.record": "palm.wire.recording",
    "palm.observe.rows": "palm.wire.recording_rows",
    "palm.real": "palm.testbed",
    "palm.server.awaited_tasks": "palm.runtime.user_code.python_internals",
    "palm.server.cleanup_code": "palm.runtime.user_code.python_internals",
    "palm.sim.user_code.fakes": "palm.scenario.fakes",
    "palm.sim.user_code.server_files": "palm.scenario.server_files",
    "palm.tasks.claims": "palm.tasks.dispatch.claims",
    "palm.tasks.dispatcher": "palm.tasks.dispatch.dispatcher",
    "palm.tasks.held_claims": "palm.tasks.dispatch.held_claims",
    "palm.tasks.last_chance": "palm.tasks.dispatch.last_chance",
    "palm.tasks.local_runner": "palm.tasks.dispatch.local_runner",
    "palm.tasks.outcomes": "palm.tasks.dispatch.outcomes",
    "palm.tasks.pace": "palm.tasks.dispatch.pace",
    "palm.tasks.placement": "palm.tasks.dispatch.placement",
    "palm.tasks.progress": "palm.tasks.dispatch.progress",
    "palm.tasks.ready_lanes": "palm.tasks.dispatch.ready_lanes",
    "palm.tasks.remote_runner": "palm.tasks.dispatch.remote_runner",
    "palm.tasks.route_job": "palm.tasks.dispatch.route_job",
    "palm.tasks.settler": "palm.tasks.dispatch.settler",
    "palm.tasks.snoozes": "palm.tasks.dispatch.snoozes",
    "palm.tasks.sweep_timer": "palm.tasks.dispatch.sweep_timer",
    "palm.tasks.timers": "palm.tasks.dispatch.timers",
    "palm.tasks.watchdog": "palm.tasks.dispatch.watchdog",
    "palm.testing.checker.connections": "palm.testing.project.setup_function",
    "palm.testing.checker.django_project": "palm.testing.project.django_project",
    "palm.testing.checker.guard": "palm.testing.project.guard",
    "palm.testing.checker.oracle": "palm.testing.server_check.judge",
    "palm.testing.checker.run_files": "palm.testing.project.run_files",
    "palm.testing.checking.audit_events": "palm.testing.project.audit_events",
    "palm.testing.empty_directory": "palm.testing.project.empty_directory",
    "palm.testing.explorer.descriptions": "palm.testing.injection.descriptions",
    "palm.testing.explorer.expected_errors": "palm.testing.injection.expected_errors",
    "palm.testing.explorer.injector": "palm.testing.injection.injector",
    "palm.testing.explorer.live_kills": "palm.testing.injection.live_kills",
    "palm.testing.explorer.module_source": "palm.testing.isolation.module_source",
    "palm.testing.explorer.module_state": "palm.testing.isolation.module_state",
    "palm.testing.explorer.plan": "palm.testing.injection.plan",
    "palm.testing.explorer.ranking": "palm.testing.injection.ranking",
    "palm.testing.explorer.reachable_code": "palm.testing.isolation.reachable_code",
    "palm.testing.explorer.redelivery": "palm.testing.injection.redelivery",
    "palm.testing.explorer.runner": "palm.testing.injection.runner",
    "palm.testing.explorer.search": "palm.testing.injection.search",
    "palm.testing.explorer.shared_changes": "palm.testing.isolation.shared_changes",
    "palm.testing.explorer.shared_names": "palm.testing.isolation.shared_names",
    "palm.testing.explorer.web_tests": "palm.testing.isolation.web_tests",
    "palm.testing.reproduction.isolation": "palm.testing.reproduction.child_process",
    # The first entry that matches applies, so these come after the modules that have left them.
    "palm.testing.checker": "palm.testing.server_check",
    "palm.testing.checking": "palm.testing.findings",
}
"""The current name of each module or package that has moved as a whole."""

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
    "palm.wire.declared": ["palm.payloads.declared"],  # has the type of a field of `JobInfo`
}
"""The modules that now define the classes of each former module."""


def find_former(name: str) -> ModuleSpec | None:
    """Return the spec of a former module, or of an empty package above one. Returns None for any other name."""
    if current := _find_renamed(name):
        is_package = current.submodule_search_locations is not None
    elif any(former.startswith(f"{name}.") for former in (*RENAMED, *MOVED)):
        is_package = True
    elif name in MOVED:
        is_package = False
    else:
        return None
    return ModuleSpec(name, _FormerModuleLoader(), is_package=is_package)


class _FormerModuleLoader(Loader):
    def exec_module(self, module: ModuleType) -> None:
        renamed = _find_renamed(module.__name__)
        # A package stays empty. With the real package's path, Python would load a second copy of each submodule.
        if renamed and renamed.submodule_search_locations is None:
            sys.modules[module.__name__] = import_module(renamed.name)
        for current in map(import_module, MOVED.get(module.__name__, ())):
            vars(module).update({name: value for name, value in vars(current).items() if isinstance(value, type)})


def _find_renamed(name: str) -> ModuleSpec | None:
    for former, current in RENAMED.items():
        if name == former or name.startswith(f"{former}."):
            return find_spec(current + name.removeprefix(former))
    return None
