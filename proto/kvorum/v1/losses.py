"""Converts a `Loss` to and from its message."""

from __future__ import annotations

from typing import Final

from kvorum.core.lookups.loss import Loss
from kvorum.core.status.account import Cause
from kvorum.v1 import host_pb2

_CAUSES: Final = {cause.value: cause for cause in Cause}


def loss_message(loss: Loss) -> host_pb2.BlockLoss:
    """Return the message of a loss."""
    return host_pb2.BlockLoss(**loss._asdict())


def loss_of(message: host_pb2.BlockLoss) -> Loss:
    """Return the loss in a message. One that is unset or has an unknown cause is empty."""
    if (cause := _CAUSES.get(message.cause)) is None:
        return Loss(Cause.NEW, 0)
    return Loss(cause, message.blocks, min(message.recent_blocks, message.blocks))
