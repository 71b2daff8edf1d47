"""Histories of client operations, and their check for linearizability."""

from kvorum.client.history.check import Report, Violation, check
from kvorum.client.history.files import History, Recorder, read_histories
from kvorum.client.history.operation import EVENTUAL, STRONG, Kind, Operation, Outcome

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
