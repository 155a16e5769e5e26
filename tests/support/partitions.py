"""Network partitions for tests that use the simulated network without a scenario's script."""

from palm.sim.network import Cut, Ends, Network, Rule


def partition(network: Network, src: str, dst: str, *, both: bool = True, name: str = "") -> Rule:
    return network.add_rule(Ends(src, dst, both), Cut(), name)


def heal(network: Network) -> None:
    """Remove all fault rules."""
    for rule in list(network._rules.values()):
        network.remove_rule(rule)
