"""Starting a replica on etcd; what it needs beyond Kvorum's own dependencies is imported here."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvorum.core.errors import InvalidArgumentError, install_hint

if TYPE_CHECKING:
    from kvorum.consensus.etcd.backend import EtcdConsensus
    from kvorum.consensus.etcd.settings import EtcdSettings
    from kvorum.consensus.interface import StateMachine


async def start(settings: EtcdSettings, machine: StateMachine) -> EtcdConsensus:
    """Let a replica take part, whether or not etcd is there already.

    Args:
        settings: of the replica.
        machine: a fresh state machine.

    Raises:
        InvalidArgumentError: a setting is out of its bounds, or the extra `etcd` isn't installed.
    """
    try:
        from kvorum.consensus.etcd.backend import EtcdConsensus  # noqa: PLC0415
    except ImportError as error:
        raise InvalidArgumentError(
            f"{error.name} is not installed; {install_hint('etcd')}",
            field="consensus",
            limit="the extra etcd",
        ) from error
    return EtcdConsensus(settings, machine)
