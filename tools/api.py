"""Generate docs/api.md from the public docstrings: `python tools/api.py`. A test fails if the page is out of date.

Docstrings are in Google style: a summary, paragraphs, then sections such as `Args:`, `Returns:` and `Raises:`.

Topics such as commands, the gateway and scenario files have no Python names. Their reference is in the docstrings of
the modules that implement them, as Markdown that starts at the first `### ` heading.
"""

from __future__ import annotations

import inspect
import re
import textwrap
from functools import cached_property
from importlib import import_module
from pathlib import Path
from typing import Any, Iterator

PAGE = Path(__file__).parents[1] / "docs" / "api.md"

HEAD = """# API reference

Everything that you can import from `palm`, `palm.testing`, `palm.django` and `palm.otel`, and the details of the
commands, the gateway and scenario files. The "Testing" topics are in `palm.testing`. Signatures are shown without type
annotations. This page is generated from the docstrings by `python tools/api.py`.
"""

TOPICS = {
    "Clients and jobs": "Client AsyncClient Job Outcome Ledger",
    "Servers and functions": "RegisteredServer rpc function health_check run_server",
    "Other kinds of server": "MapReduceServer ReduceServer ScatterGatherServer PartFailed SourceServer SinkServer "
    "ButterflyServer",
    "Headers and middleware": "middleware ServerCall ClientCall",
    "Tracing": "otel.configure otel.instrument otel.uninstrument",
    "Background tasks": "Task AsyncTask TaskInfo TaskTry Schedule",
    "Named jobs": "Run NamedJobs JobInfo",
    "Sources and sinks": "Files Query Table Kafka Merge Connector Batch Record RecordBatch Unreadable",
    "Streams": "KeyedServer TimedServer StreamState WindowedServer Window WindowResult FailedEvent",
    "Key-value stores": "Store AsyncStore",
    "Django": "django.task django.cancel django.set_progress django.get_progress django.Backend django.Server "
    "django.testing.start_workers",
    "Exceptions": "PalmError",
    "Testing in the simulator": "Simulation simulate Harness Link Rollout explore WeakTestWarning",
    "Testing with Hypothesis": "PalmMachine payloads topologies fault_scripts inject_faults befall Crash Cut Freeze "
    "RegistryDown",
    "Testing invariants": "ledger_is_exact nothing_is_open linearizable Operation check_reduction",
}
"""The page's sections and their names, in order. Exceptions that are not listed are added to "Exceptions"."""

MODULE_TOPICS = {
    "Payloads, journals and file jobs": "payloads journal connectors direct",
    "Rules of tasks": "tasks django",
    "Commands and limits": "cli.run cli.restart cli.gateway cli.health cli.dlq cli.secure cli.registry "
    "cli.simulate.command cli.options cli.job cli.check.command server.other_languages core.limits",
    "Dashboard and metrics": "cli.ps cli.why cli.job_status gateway.page gateway.metrics",
    "The gateway": "gateway.app gateway.problems gateway.upload gateway.tasks gateway.task_access gateway.redaction "
    "gateway.memory",
    "Scenario files": "scenario.model scenario.distributions scenario.world scenario.jobs scenario.programs "
    "scenario.stores scenario.script scenario.actions.links scenario.actions.processes scenario.actions.registry "
    "scenario.actions.clients scenario.actions.services scenario.chaos scenario.expectations",
}
"""The sections that follow those of the names, and the modules of `palm` whose docstrings they consist of."""

NOT_CONSTRUCTED = (
    "AsyncStore",
    "AsyncTask",
    "Job",
    "JobInfo",
    "Ledger",
    "NamedJobs",
    "Rollout",
    "Run",
    "Schedule",
    "Store",
    "Task",
    "TaskInfo",
    "TaskTry",
    "django.Backend",
    "django.Server",
)
"""Classes whose instances come from a method, so that their constructor is not part of the API."""

FIRST_MEMBERS = ("call", "map", "run", "enqueue")
"""The recommended ways to send work, which come before a client's other members."""

PROPERTIES = (property, cached_property)
LISTS = ("Args", "Attributes", "Raises")
SECTION = re.compile(r"^(Args|Attributes|Raises|Returns|Yields|Examples?):\n((?:(?: .*)?\n)+)", re.MULTILINE)
ENTRY = re.compile(r"^### (.+)$", re.MULTILINE)
ITEM = re.compile(r"^([\w.*]+(?:, [\w.*]+)*): (.*(?:\n .*)*)", re.MULTILINE)


def text() -> str:
    """Return the whole page."""
    values = public_values()
    topics = group_by_topic(values)
    parts = [HEAD, _contents(topics)]
    for title, names in topics.items():
        parts.append(f"## {title}\n")
        for name in names:
            parts += _entry(name, values[name])
    for title, modules in MODULE_TOPICS.items():
        parts.append(f"## {title}\n")
        parts += map(_reference_in, modules.split())
    return "\n".join(parts)


def group_by_topic(values: dict[str, Any]) -> dict[str, list[str]]:
    """Return the names of each section.

    Raises:
        LookupError: A public name has no topic, and would be missing from the page.
    """
    topics = {title: names.split() for title, names in TOPICS.items()}
    listed = {name for names in topics.values() for name in names}
    for name in sorted(values.keys() - listed):
        if not _is_exception(values[name]):
            raise LookupError(f"{name} is public but has no topic: add it to TOPICS in tools/api.py")
        topics["Exceptions"].append(name)
    return topics


def public_values() -> dict[str, Any]:
    """Return each public object by its heading. Integrations have a prefix, since `task` and `Task` would clash."""
    import palm
    import palm.django.testing
    import palm.otel
    import palm.testing

    values: dict[str, Any] = {}
    for module, prefix in ((palm, ""), (palm.testing, ""), (palm.django, "django."), (palm.otel, "otel.")):
        values |= {prefix + name: getattr(module, name) for name in module.__all__}
    values["django.testing.start_workers"] = palm.django.testing.start_workers
    return values


def members(owner: object) -> Iterator[tuple[str, Any]]:
    """Yield the public methods and properties that a class and its `...Methods` mixins define, except those documented
    as "Internal:".
    """
    if not inspect.isclass(owner) or issubclass(owner, Exception):
        return
    if owner.__module__.startswith("palm.django."):  # only Django and PALM call their methods
        return
    parts = [owner, *(base for base in owner.__bases__ if base.__name__.endswith("Methods"))]
    for name, value in (item for part in parts for item in vars(part).items()):
        value = getattr(value, "__func__", value)
        is_member = inspect.isfunction(value) or isinstance(value, PROPERTIES)
        if is_member and not name.startswith("_") and not (value.__doc__ or "").startswith("Internal:"):
            yield name, value


def sections(value: object) -> dict[str, str]:
    """Return the dedented body of each section of a docstring, by its title."""
    return {title: textwrap.dedent(body).strip() for title, body in SECTION.findall(_docstring(value))}


def _contents(topics: dict[str, list[str]]) -> str:
    table = "| Topic | Names |\n| --- | --- |\n"
    for title, names in topics.items():
        table += f"| {title} | {_links(names)} |\n"
    for title, modules in MODULE_TOPICS.items():
        section = "\n".join(map(_reference_in, modules.split()))
        table += f"| {title} | {_links(ENTRY.findall(section))} |\n"
    return table


def _links(headings: list[str]) -> str:
    return ", ".join(f"[{heading}](#{_anchor(heading)})" for heading in headings)


def _anchor(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def _reference_in(module: str) -> str:
    """Return the part of a module's docstring that is written for users."""
    docstring = _docstring(import_module(f"palm.{module}"))
    return docstring[docstring.index("\n### ") + 1 :]


def _is_exception(value: Any) -> bool:
    return inspect.isclass(value) and issubclass(value, Exception)


def _entry(name: str, value: Any) -> Iterator[str]:
    yield f"### {name}\n"
    if _is_exception(value):
        yield f"Subclass of `{value.__bases__[0].__name__}`.\n"
    elif name not in NOT_CONSTRUCTED:
        yield _signature(name, value)
    yield _markdown(value)
    first = FIRST_MEMBERS if name.endswith("Client") else ()
    for member, method in sorted(members(value), key=lambda pair: (*first, pair[0]).index(pair[0])):
        if method.__doc__:
            yield f"#### {name}.{member}\n"
            if not isinstance(method, PROPERTIES):
                yield _signature(member, method)
            yield _markdown(method)


def _signature(name: str, value: Any) -> str:
    """Format a call signature without annotations. Defaults that have no literal form become `...`."""
    try:
        signature = inspect.signature(value)
    except (TypeError, ValueError):
        return ""
    parameters = [
        parameter.replace(annotation=inspect.Parameter.empty)
        for parameter in signature.parameters.values()
        if parameter.name not in ("self", "cls")
    ]
    bare = signature.replace(parameters=parameters, return_annotation=inspect.Signature.empty)
    prefix = "class " if inspect.isclass(value) else "async " if inspect.iscoroutinefunction(value) else ""
    line = prefix + name + re.sub(r"<[^>]*>", "...", str(bare))
    return f"```text\n{textwrap.fill(line, 80, subsequent_indent='    ', break_on_hyphens=False)}\n```\n"


def _markdown(value: object) -> str:
    return SECTION.sub(_section, _docstring(value)).strip() + "\n"


def _section(match: re.Match[str]) -> str:
    title, body = match[1], textwrap.dedent(match[2]).strip()
    if title.startswith("Example"):
        return f"**{title}**\n\n```py\n{body}\n```\n\n"
    items = ITEM.findall(body) if title in LISTS else []
    if not items:
        return f"**{title}:** {' '.join(body.split())}\n\n"
    return f"**{title}**\n\n" + "".join(f"- `{name}`: {' '.join(words.split())}\n" for name, words in items) + "\n"


def _docstring(value: object) -> str:
    return (inspect.getdoc(value) or "").strip() + "\n"


if __name__ == "__main__":
    PAGE.write_text(text(), encoding="utf-8")
