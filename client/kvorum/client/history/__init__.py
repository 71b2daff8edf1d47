"""Histories: what clients did and saw, and whether one register could have done it."""

from kvorum.client.history.check import Report, Violation, check
from kvorum.client.history.operation import EVENTUAL, STRONG, Kind, Operation, Outcome
from kvorum.client.history.reader import History, read_histories
from kvorum.client.history.recorder import Recorder

__all__ = [
    "EVENTUAL",
    "STRONG",
    "History",
    "Kind",
    "Operation",
    "Outcome",
    "Recorder",
    "Report",
    "Violation",
    "check",
    "read_histories",
]
