"""The prices that a node applies."""

from __future__ import annotations

import logging
from typing import Final

from kvorum.core.config.zone_prices import ZonePrices
from kvorum.core.errors import InvalidArgumentError

_LOG: Final = logging.getLogger(__name__)


class ClusterPrices:
    """The prices that `kvorum prices` set, or else the defaults with a configured cross-zone price.

    Attributes:
        current: the prices in effect.
    """

    def __init__(self, cross_zone_price: float = 0.0) -> None:
        self.current = self._configured = ZonePrices(cross_zone_price=cross_zone_price)

    async def apply(self, value: bytes) -> None:
        """Apply the value of the prices policy. An invalid one restores the configured prices."""
        try:
            self.current = ZonePrices.decode(value) if value else self._configured
        except InvalidArgumentError as error:
            _LOG.warning("ignoring the prices: %s", error)
            self.current = self._configured
