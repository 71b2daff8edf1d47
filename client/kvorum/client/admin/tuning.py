"""Reads and publishes the tuning that all cache nodes apply."""

from __future__ import annotations

from kvorum.client.admin.policies import Policies
from kvorum.core.config.tuning import COMPACTED_POLICY, TUNING_POLICY, Tuning


class ClusterTuning:
    """The cluster's `Tuning`. Both methods need the admin token and are safe to retry."""

    def __init__(self, policies: Policies) -> None:
        self._policies = policies
        self._has_compacted = False

    async def get(self) -> Tuning:
        """Return the published tuning; raises `InvalidArgumentError` if it is malformed."""
        return Tuning.decode(await self._policies.get(TUNING_POLICY))

    async def set(self, tuning: Tuning, fence: int | None = None) -> None:
        """Publish a tuning without waiting for the nodes to apply it.

        Raises:
            LeaseExpiredError: `fence` is not the current token of the autoscaler's lease.
        """
        if tuning.compact and not self._has_compacted:
            await self._policies.set(COMPACTED_POLICY, b"1", fence=fence)
            self._has_compacted = True
        await self._policies.set(TUNING_POLICY, tuning.encode(), fence=fence)
