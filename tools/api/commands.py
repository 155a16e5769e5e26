"""The text of docs/reference/commands.md, from the argument parsers of `palm`.

argparse has no public way to list a parser's arguments, and its own help differs between versions of Python, so this
module reads `_actions`.
"""

from __future__ import annotations

import argparse
import posixpath
import re
from collections import Counter
from collections.abc import Iterable, Iterator

from palm.cli.main import make_parser
from palm.cli.subcommands import GROUPS, SUBCOMMANDS

HEAD = """# Commands

Every command of `palm`, with its arguments and options. A command's `--help` prints the same information, and
`palm --version` prints the release. Unless a command has its own exit codes, it exits with 0 for success, 1 for a
failure and 2 for a wrong command line.
"""

CLUSTER_OPTIONS = ("--etcd", "--namespace", "--user", "--ca", "--cert", "--key", "--debug", "--info")
"""The options of every command that connects to etcd, which the page lists once."""

MIN_COMMON_USES = 3
"""An option that means the same in this many commands is also listed only once."""

TASK_FILTERS = ("--server", "--function", "--since", "--error", "--no-application-errors")
"""The options with which several subcommands of `palm tasks` select tasks. Only `ls` describes them."""

RULES = {
    "run": "../operations.md ../restarts.md",
    "gateway": "../gateway.md",
    "registry": "../operations.md#the-development-registry",
    "call": "../clients.md",
    "job": "../named-jobs.md#standard-input-and-output-of-palm-job ../sources-and-sinks.md ../file-jobs.md",
    "tasks": "../tasks.md",
    "jobs": "../named-jobs.md ../monitoring.md#keyed-streams-in-palm-jobs-show",
    "ps": "../monitoring.md#instance-states-in-palm-ps",
    "why": "../monitoring.md#why-is-my-job-stuck",
    "health": "../operations.md#health",
    "restart": "../restarts.md",
    "drain": "../restarts.md",
    "cancel": "../functions.md#cancellation",
    "dlq": "../operations.md#dead-letters",
    "journal": "../journal.md",
    "secure": "../security.md",
    "check": "../check.md",
    "reproduce": "../reproduce.md",
    "simulate": "scenarios.md#running-a-scenario",
    "scenario": "scenarios.md",
}
"""The hand-written pages that each command links to, relative to docs/reference."""

Rows = dict[str, str]
"""The rows of a table of arguments, by each argument's longest name."""


def text() -> str:
    """Return the whole page."""
    parsers = _subcommands(make_parser(SUBCOMMANDS))
    cluster = {name: _rows(parsers["ps"])[name] for name in CLUSTER_OPTIONS}
    parts = [HEAD, "## Cluster options\n", "Commands that connect to etcd share these options.\n"]
    parts.append(_table(cluster.values()))
    common = _common_options(parsers.values(), cluster)
    parts += ["## Common options\n", "Each command below names those of these options that it takes.\n"]
    parts.append(_table(common.values()))
    for title, group in GROUPS.items():
        parts.append(f"## {title.capitalize()}\n")
        for name in group:
            parts += _command(name, parsers[name], cluster, common)
    return "\n".join(parts)


def _common_options(parsers: Iterable[argparse.ArgumentParser], cluster: Rows) -> Rows:
    """Return the options that would otherwise have the same row in several tables."""
    uses: Counter[tuple[str, str]] = Counter()
    for parser in parsers:
        shared = _shared_rows(parser)
        for rows in (_rows(parser) | shared, *(_own_rows(one, shared) for one in _subcommands(parser).values())):
            uses.update(item for item in rows.items() if item[0].startswith("--") and item[0] not in cluster)
    return dict(sorted(item for item, count in uses.items() if count >= MIN_COMMON_USES))


def _shared_rows(parser: argparse.ArgumentParser) -> Rows:
    """Return the rows that all subcommands of a command have."""
    tables = [_rows(subcommand) for subcommand in _subcommands(parser).values()]
    return {key: row for rows in tables for key, row in rows.items() if all(row == one.get(key) for one in tables)}


def _repeated_positionals(parser: argparse.ArgumentParser) -> Rows:
    """Return the positional arguments that mean the same in several subcommands. Each synopsis shows its own."""
    subcommands = dict.fromkeys(_subcommands(parser).values())  # an alias has the same parser
    uses = Counter(item for subcommand in subcommands for item in _rows(subcommand).items())
    return {key: row for (key, row), count in uses.items() if count > 1 and not key.startswith("-")}


def _own_rows(subcommand: argparse.ArgumentParser, shared: Rows) -> Rows:
    return {key: row for key, row in _rows(subcommand).items() if row != shared.get(key)}


def _command(name: str, parser: argparse.ArgumentParser, cluster: Rows, common: Rows) -> Iterator[str]:
    """Yield the entries of a command and its subcommands. Arguments that those share are listed once."""
    subcommands = _subcommands(parser)
    shared = _shared_rows(parser) | _repeated_positionals(parser)
    usage = _usage(f"palm {name}", parser)
    yield f"### palm {name}\n"
    yield from _synopsis([usage + (" SUBCOMMAND" if subcommands else "")], f"palm {name}")
    yield _sentence(SUBCOMMANDS[name])
    yield from _arguments(_rows(parser) | shared, cluster, common, has_subcommands=bool(shared))
    if name in RULES:
        pages = (posixpath.normpath(f"docs/reference/{page}") for page in RULES[name].split())
        yield f"See also: {'; '.join(pages)}.\n"
    for word, subcommand in subcommands.items():
        spellings = [other for other in subcommands if subcommands[other] is subcommand]
        if word != spellings[0]:
            continue
        yield f"#### palm {name} {word}\n"
        yield from _synopsis([_usage(f"{usage} {one}", subcommand) for one in spellings], f"palm {name} {word}")
        yield _sentence(subcommand.description or _summaries(parser)[word])
        rows = _own_rows(subcommand, shared)
        filters = [option for option in TASK_FILTERS if option in rows] if name == "tasks" and word != "ls" else []
        yield from _arguments({key: row for key, row in rows.items() if key not in filters}, cluster, common)
        if filters:
            listed = _listed([f"`{option}`" for option in filters])
            yield f"The filters {listed} narrow the selection, as in [`ls`](#palm-tasks-ls).\n"


def _synopsis(usages: list[str], heading: str) -> Iterator[str]:
    """Yield the ways to write a command, unless the only one is its heading."""
    if usages != [heading]:
        yield "```text\n" + "".join(f"{usage} [options]\n" for usage in usages) + "```\n"


def _arguments(rows: Rows, cluster: Rows, common: Rows, *, has_subcommands: bool = False) -> Iterator[str]:
    """Yield a table of a command's own arguments, and a sentence with links to the others."""
    connects = rows.get("--etcd") == cluster["--etcd"]
    elsewhere = common | cluster if connects else common
    own = [row for name, row in rows.items() if row != elsewhere.get(name)]
    links = [f"[`{name}`](#common-options)" for name, row in rows.items() if row == common.get(name)]
    if connects:
        links.append("the [cluster options](#cluster-options)")
    if own and has_subcommands:
        yield "Its subcommands share these arguments:\n"
    if own:
        yield _table(own)
    if links:
        yield f"{'Every subcommand' if has_subcommands else 'The command'} takes {_listed(links)}.\n"


def _listed(items: list[str]) -> str:
    return " and ".join(filter(None, [", ".join(items[:-1]), items[-1]]))


def _groups(parser: argparse.ArgumentParser) -> list[argparse._SubParsersAction[argparse.ArgumentParser]]:
    return [action for action in parser._actions if isinstance(action, argparse._SubParsersAction)]


def _subcommands(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    return {name: subcommand for group in _groups(parser) for name, subcommand in group.choices.items()}


def _summaries(parser: argparse.ArgumentParser) -> dict[str, str]:
    return {choice.dest: choice.help or "" for group in _groups(parser) for choice in group._choices_actions}


def _actions(parser: argparse.ArgumentParser) -> list[argparse.Action]:
    hidden = (argparse._HelpAction, argparse._SubParsersAction)
    return [action for action in parser._actions if not isinstance(action, hidden) and action.help != argparse.SUPPRESS]


def _usage(command: str, parser: argparse.ArgumentParser) -> str:
    """Return the command with its positional arguments and required options."""
    words = [command]
    for action in _actions(parser):
        if action.required or not action.option_strings:
            words += [*action.option_strings[-1:], _value(action)]
    return " ".join(words)


def _value(action: argparse.Action) -> str:
    """Return the placeholder of an argument's value, such as `FILE` or `[ID ...]`."""
    name = str(action.metavar or action.dest).upper() if not action.option_strings else action.metavar
    if isinstance(action.metavar, tuple):  # an option with several values
        name = " ".join(action.metavar)
    if action.choices:
        name = "{" + ",".join(action.choices) + "}"
    forms: dict[object, str] = {0: "", "?": "[{}]", "*": "[{} ...]", "+": "{} ..."}
    return forms.get(action.nargs, "{}").format(name or action.dest.upper())


def _rows(parser: argparse.ArgumentParser) -> Rows:
    rows = {}
    for action in _actions(parser):
        spelling = f"{', '.join(action.option_strings)} {_value(action)}".strip()
        cells = [f"`{spelling}`", _markdown((action.help or "") % vars(action))]
        name = max(action.option_strings, key=len, default=action.dest)
        rows[name] = "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |\n"
    return rows


def _table(rows: Iterable[str]) -> str:
    return "| Argument | Meaning |\n| --- | --- |\n" + "".join(rows)


def _sentence(summary: str) -> str:
    return _markdown(summary[0].upper() + summary[1:]).removesuffix(".") + ".\n"


def _markdown(help_text: str) -> str:
    """Format options, variables and quoted values as code. In prose, the website would turn `--` into a dash."""
    return re.sub(r"`[^`]*`|--[\w-]+|\$\w+|(?<!\w)'[^']*'", lambda code: f"`{code[0].strip('`')}`", help_text)
