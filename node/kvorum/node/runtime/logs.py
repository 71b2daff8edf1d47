"""JSON logs for a node's two processes."""

from __future__ import annotations

import json
import logging
from datetime import UTC, datetime


class JsonFormatter(logging.Formatter):
    """Formats each record, with any traceback, as one line of JSON."""

    def __init__(self, member: str, process: str) -> None:
        super().__init__()
        self._source = {"member": member, "process": process}

    def format(self, record: logging.LogRecord) -> str:
        """Return the line."""
        line = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **self._source,
        }
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line)


def use_json_logs(member: str, process: str) -> None:
    """Make the root logger's handlers write JSON, including Python warnings."""
    logging.captureWarnings(capture=True)
    for handler in logging.getLogger().handlers:
        handler.setFormatter(JsonFormatter(member, process))
