"""Finds how much of a request log a prefix cache could reuse; see docs/guides/analyze.md."""

from kvorum.client.prompts.analysis.log import BadLine
from kvorum.client.prompts.analysis.report import Cause, Example, Report, Reuse, analyze

__all__ = ["BadLine", "Cause", "Example", "Report", "Reuse", "analyze"]
