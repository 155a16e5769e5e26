"""The Hypothesis state machines that test a user's server under faults.

`PalmMachine` sends jobs, and compares their results with what the user expects of each payload. Its subclass
`ModelMachine` makes overlapping calls, and checks their history against the user's sequential model.
"""

from palm.testing.machine.earlier_results import result_of
from palm.testing.machine.model_machine import ModelMachine
from palm.testing.machine.palm_machine import SETTINGS, PalmMachine
from palm.testing.machine.snapshots import LostAnswer

__all__ = ["SETTINGS", "LostAnswer", "ModelMachine", "PalmMachine", "result_of"]
