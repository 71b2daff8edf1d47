"""What the tier route adds to vLLM's messages between the scheduler and the workers."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorWorkerMetadata
from vllm.distributed.kv_transfer.kv_connector.v1.offloading.common import (
    OffloadingConnectorMetadata,
)

from kvorum.client.engines.vllm.tier.worker_movers import Orders, ShareResults


@dataclass
class StepOrders(OffloadingConnectorMetadata):  # type: ignore[misc]  # vLLM is untyped here
    """vLLM's copies of one step, and the orders."""

    orders: Orders = field(default_factory=Orders)


@dataclass
class StepReport(KVConnectorWorkerMetadata):  # type: ignore[misc]  # vLLM is untyped here
    """vLLM's report of its copies, if any have ended, and the results of moves."""

    copies: Any
    results: ShareResults
    non_finite: set[int] = field(default_factory=set)
    """The ids of those copies that have a NaN or an infinity."""

    def aggregate(self, other: StepReport) -> StepReport:
        """Combine the reports of two workers."""
        copies = self.copies or other.copies
        if self.copies and other.copies:
            copies = self.copies.aggregate(other.copies)
        return StepReport(copies, self.results + other.results, self.non_finite | other.non_finite)
