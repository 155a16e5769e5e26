"""`Worker`, the state that all splits of one instance share."""

from __future__ import annotations

from collections import OrderedDict
from functools import cached_property
from itertools import count
from typing import Callable

import msgspec

from palm.connectors.files.csv_rows import FileDecisions
from palm.direct.worker.allowed import AllowedFiles
from palm.payloads.column_types import FunctionColumns
from palm.ports.host import Signal
from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.declarations.json_schemas import describe_functions

REMEMBERED_FILES = 64
"""The number of CSV files whose decisions are kept, because making them may take another pass through the file."""


class Worker:
    """An instance that was started with `--allow-files`. Several splits may use it at once, each on its own thread.

    Attributes:
        numbers: Yields the numbers for `RowMessages`.
        decisions: The decisions about recent CSV files.
    """

    def __init__(self, instance: ServerInstance, create_signal: Callable[[], Signal]) -> None:
        self.instance = instance
        self.create_signal = create_signal
        self.allowed = AllowedFiles(instance.settings.allow_files)
        self.numbers = count()
        self.decisions: OrderedDict[bytes, FileDecisions] = OrderedDict()

    @cached_property
    def columns(self) -> dict[str, FunctionColumns]:
        """The column types of each function, as a client gets them."""
        instance = self.instance
        described = describe_functions(instance.name, instance.signatures, instance.settings.traits)
        encoded = msgspec.json.encode({name: function["columns"] for name, function in described.items()})
        return msgspec.json.decode(encoded, type=dict[str, FunctionColumns])

    def remember(self, key: bytes, decisions: FileDecisions) -> None:
        """Keep a file's decisions for its other splits. Their threads need the atomic `popitem`."""
        self.decisions[key] = decisions
        if len(self.decisions) > REMEMBERED_FILES:
            self.decisions.popitem(last=False)
