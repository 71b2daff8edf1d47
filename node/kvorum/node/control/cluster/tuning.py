"""Passes the autoscaler's tuning from the control group to the data process."""

from __future__ import annotations

import logging
from typing import Final

from kvorum.core.config.tuning import Tuning
from kvorum.core.errors import InvalidArgumentError
from kvorum.node.ipc.messages import SetTuning
from kvorum.node.runtime.driver import EngineClient

_LOG: Final = logging.getLogger(__name__)


def decode_tuning(value: bytes) -> Tuning:
    """Parse the value of the tuning policy. An invalid one restores the node's own settings."""
    try:
        return Tuning.decode(value)
    except InvalidArgumentError as error:
        _LOG.warning("ignoring the tuning: %s", error)
        return Tuning()


async def apply_tuning(driver: EngineClient, value: bytes) -> None:
    """Apply the value of the tuning policy."""
    tuning = decode_tuning(value)
    await driver.apply(SetTuning(tuning))
    _LOG.info("tuning applied: %s", tuning)
