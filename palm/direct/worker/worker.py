"""`Worker`, the state that all splits of one instance share."""

from __future__ import annotations

import inspect
from collections import OrderedDict
from functools import cached_property, lru_cache, partial
from itertools import count
from typing import Callable, Hashable

import msgspec
from msgspec import Struct, field

from palm.connectors.files.formats.csv_rows import FileDecisions
from palm.connectors.files.storage.block_cache import BlockCache
from palm.direct.worker.allowed import AllowedFiles
from palm.direct.worker.flat_functions import FlatFunction, flat_function
from palm.direct.worker.storage import CACHE_BYTES
from palm.direct.worker.transfer_window import TransferWindow
from palm.errors import PACKAGE
from palm.payloads.column_types import FunctionColumns
from palm.ports.host import Signal
from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.declarations.functions import Tracing
from palm.runtime.user_code.declarations.json_schemas import describe_functions

REMEMBERED_FILES = 64
"""The number of CSV files whose decisions are kept, because making them may take another pass through the file."""

REMEMBERED_RUNS = 8


class BucketAnswers(Struct):
    """The answers of a bucket during one run of a job, which spare its later splits the same requests.

    Attributes:
        is_directory: The `known_directories` for the input's `Location`.
        downloaded_at: When each unfinished small file was downloaded, by the key of its content.
        window_files: The read-ahead window for the start of the next split, or 0 if it is not known.
    """

    is_directory: dict[str, bool] = field(default_factory=dict)
    downloaded_at: dict[Hashable, float] = field(default_factory=dict)
    window_files: int = 0


class Worker:
    """An instance that runs splits. Several may use it at once, each on its own thread.

    Attributes:
        numbers: Yields the numbers for `RowMessages`.
        cache: The recent blocks of remote input files.
        decisions: The decisions about recent CSV files.
        answers_for: Returns the `BucketAnswers` for the id of the job whose messages are a run's splits.
        windows_for: Returns a shipped run's windows for reading and for writing, given the same id.
        file_call_numbers: Yields the numbers for `FileCall`.
    """

    def __init__(
        self, instance: ServerInstance, create_signal: Callable[[], Signal], tracing: Tracing | None = None
    ) -> None:
        self.instance = instance
        self.create_signal = create_signal
        self.allowed = AllowedFiles(instance.settings.allow_files)
        self.numbers = count()
        self.cache = BlockCache(CACHE_BYTES)
        self.decisions: OrderedDict[Hashable, FileDecisions] = OrderedDict()
        self.answers_for = lru_cache(REMEMBERED_RUNS)(lambda job: BucketAnswers())
        self.windows_for = lru_cache(REMEMBERED_RUNS)(lambda job: (TransferWindow(), TransferWindow()))
        self.file_call_numbers = count()
        self._tracing = tracing

    @cached_property
    def columns(self) -> dict[str, FunctionColumns]:
        """The column types of each function, as a client gets them."""
        instance = self.instance
        described = describe_functions(instance.name, instance.signatures, instance.settings.traits)
        encoded = msgspec.json.encode({name: function["columns"] for name, function in described.items()})
        return msgspec.json.decode(encoded, type=dict[str, FunctionColumns])

    @property
    def is_recording(self) -> bool:
        """Whether this is a real process that records the start of each message."""
        return self._tracing is None and self.instance.invoker.context.begins is not None

    def is_written_in_python(self, name: str) -> bool:
        """Whether a function is the user's own, as opposed to one that stands for a function in another program."""
        code = getattr(inspect.unwrap(self.instance.functions[name]), "__code__", None)
        return code is None or not code.co_filename.startswith(PACKAGE)

    def flat_function(self, name: str, *, with_models: bool = False, with_retries: bool = False) -> FlatFunction | None:
        """Return the function or hook of this name, if its payload is flat."""
        find = partial(flat_function, name=name, with_models=with_models, with_retries=with_retries)
        if self._tracing is None:
            return find(self.instance.invoker.outcomes.function(name))
        originals, wrap = self._tracing
        flat = find(originals[name])
        if flat is not None:
            flat.wrap_method(wrap)  # so that the simulator sees these calls too, and can inject faults
        return flat

    def remember(self, key: Hashable, decisions: FileDecisions) -> None:
        """Keep a file's decisions for its other splits. Their threads need the atomic `popitem`."""
        self.decisions[key] = decisions
        if len(self.decisions) > REMEMBERED_FILES:
            self.decisions.popitem(last=False)
