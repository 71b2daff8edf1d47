"""Starts an etcd replica, importing the optional `etcd` extra only when it is needed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvorum.core.errors import InvalidArgumentError, install_hint

if TYPE_CHECKING:
    from kvorum.consensus.etcd.backend import EtcdConsensus
    from kvorum.consensus.etcd.settings import EtcdSettings
    from kvorum.consensus.interface import StateMachine


async def start(settings: EtcdSettings, machine: StateMachine) -> EtcdConsensus:
    """Start a replica with an empty state machine. etcd need not be reachable yet."""
    try:
        from kvorum.consensus.etcd.backend import EtcdConsensus  # noqa: PLC0415
    except ImportError as error:
        raise InvalidArgumentError(
            f"the etcd backend needs {error.name}, which is not installed",
            field="consensus",
            hint=install_hint("etcd"),
        ) from error
    return EtcdConsensus(settings, machine)
