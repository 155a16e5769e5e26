"""Fills in the timings and CPU costs that a scenario omits, using measurements saved by `palm calibrate`.

A scenario refers to a calibration file with a line such as `calibration: fit.yaml`. The network settings in the
calibration file are defaults, which the scenario's own `links` section overrides. The calibrated number of CPU cores
applies to every host. Timings and CPU costs are matched by server name: each server in the scenario gets the
measurements that the calibration file lists under that server's name.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Annotated, Mapping

from palm.scenario import yaml_strict
from palm.scenario.cpu import CLIENT_CPU, CPU
from palm.scenario.distributions import DELAY
from palm.scenario.files import find_at
from palm.scenario.parsers import TEXT, FieldKey, block_of, exact_version, integer, map_of, parse_block
from palm.scenario.world import LINKS, LinkBlock
from palm.scenario.yaml_strict import Node, Text, YamlList, YamlMapping, node_at
from palm.sim.draws import ZERO, Distribution
from palm.sim.processor import FREE, Costs

VERSION = "calibration/1"


_VERSION = exact_version(VERSION, "written by another version: calibrate again")


@dataclass(frozen=True, slots=True, kw_only=True)
class ServerTimes:
    """The service time and CPU costs of one server."""

    service: Annotated[Distribution, FieldKey("service", DELAY)] = ZERO
    cpu: Annotated[Costs, FieldKey("cpu", CPU)] = FREE


@dataclass(frozen=True, slots=True, kw_only=True)
class ClientTimes:
    """The CPU costs shared by all clients."""

    cpu: Annotated[Costs, FieldKey("cpu", CLIENT_CPU)] = FREE


@dataclass(frozen=True, slots=True, kw_only=True)
class Calibration:
    """Service times, latencies and CPU costs that `palm calibrate` fitted to a recording of a real cluster."""

    version: Annotated[str, FieldKey("palm", _VERSION)]
    links: Annotated[tuple[LinkBlock, ...], FieldKey("links", LINKS)] = ()
    cores: Annotated[int | None, FieldKey("cores", integer(1, 4096))] = None
    servers: Annotated[Mapping[str, ServerTimes], FieldKey("servers", map_of(block_of(ServerTimes, "server")))] = field(
        default_factory=lambda: MappingProxyType({})
    )
    clients: Annotated[ClientTimes, FieldKey("clients", block_of(ClientTimes, "clients"))] = ClientTimes()


def apply_calibration(root: Node) -> Node:
    """Merge the values from the scenario's calibration file into the scenario's YAML tree, and return the merged tree.
    If the scenario does not name a calibration file, return the tree unchanged.

    Raises ScenarioError if the calibration file is missing or invalid.
    """
    if not isinstance(root, YamlMapping) or "calibration" not in root.entries:
        return root
    path_node = root.entries["calibration"]
    path = find_at(path_node, TEXT.read(path_node))
    fitted = yaml_strict.parse(yaml_strict.read_file(path), str(path))
    if isinstance(node_at(fitted, "palm"), Text):
        _VERSION.read(node_at(fitted, "palm"))  # checked first, because other versions may have different keys
    parse_block(fitted, Calibration, description="calibration")
    assert isinstance(fitted, YamlMapping), "it was parsed as a mapping"
    servers = node_at(root, "world", "servers")
    declared, measured = _entries(servers), _entries(fitted.entries.get("servers"))
    if measured and isinstance(servers, YamlMapping) and not declared.keys() & measured.keys():
        path_node.reject(
            f"a calibration for a server in this scenario ({', '.join(declared)})",
            f", which covers only {', '.join(measured)}",
        )
    entries = dict(root.entries)
    if isinstance(links := fitted.entries.get("links"), YamlList):
        own_links = entries.get("links", YamlList((), links.position))
        if isinstance(own_links, YamlList):
            entries["links"] = YamlList((*links.items, *own_links.items), own_links.position)
    world = entries.get("world")
    if isinstance(world, YamlMapping):
        cores = {key: value for key, value in fitted.entries.items() if key == "cores"}
        hosts = {name: _with_defaults(host, cores) for name, host in _entries(node_at(world, "hosts")).items()}
        filled = {name: _with_defaults(server, _entries(measured.get(name))) for name, server in declared.items()}
        entries["world"] = _with_entries(_with_entries(world, "hosts", hosts), "servers", filled)
    if isinstance(load := entries.get("load"), YamlList):
        clients = _entries(fitted.entries.get("clients"))
        entries["load"] = YamlList(tuple(_with_defaults(job, clients) for job in load.items), load.position)
    return YamlMapping(entries, root.position)


def _entries(node: Node | None) -> Mapping[str, Node]:
    return node.entries if isinstance(node, YamlMapping) else {}


def _with_defaults(node: Node, defaults: Mapping[str, Node]) -> Node:
    """Return a copy of a YAML mapping in which missing keys are filled in from `defaults`."""
    if isinstance(node, Text) and node.kind == "null" and defaults:
        return YamlMapping(defaults, node.position)
    return YamlMapping({**defaults, **node.entries}, node.position) if isinstance(node, YamlMapping) else node


def _with_entries(mapping: YamlMapping, key: str, entries: Mapping[str, Node]) -> YamlMapping:
    """Replace the entries of the nested mapping at `key`, if that nested mapping exists."""
    inner = mapping.entries.get(key)
    if not isinstance(inner, YamlMapping):
        return mapping
    return YamlMapping({**mapping.entries, key: YamlMapping(entries, inner.position)}, mapping.position)
