"""A self-contained HTML report of one simulation, which works offline."""

from palm.lab.report.page import page
from palm.scenario.run.frame_log import FrameLog

__all__ = ["FrameLog", "page"]
