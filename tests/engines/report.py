"""The result of one engine's check."""

from dataclasses import dataclass, field
from typing import Any


@dataclass(kw_only=True)
class Report:
    """What `python -m tests.engines` prints. A figure that does not apply is None.

    Attributes:
        passed: whether the behaviour was right; never depends on a time.
        outputs_identical: whether results with Kvorum equal those without it.
        ttft_ratio_p50: median time to first token without the cache, over that with a hit.
        overhead_no_reuse: time with the cache over time without it, on prompts that miss.
        skipped: what could not be run or measured, and why.
        details: further figures.
        models: the result for each model family, if the engine has several.
        releases: the result for each release of the engine, if several are run.
    """

    engine: str
    version: str
    passed: bool
    outputs_identical: bool | None
    ttft_ratio_p50: float | None = None
    overhead_no_reuse: float | None = None
    skipped: list[str] = field(default_factory=list)
    details: dict[str, Any] = field(default_factory=dict)
    models: list[dict[str, Any]] = field(default_factory=list)
    releases: list[dict[str, Any]] = field(default_factory=list)
