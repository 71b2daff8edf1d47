"""Starts an autoscaler, and removes what one has left in the cluster."""

from __future__ import annotations

import os
import re
import secrets
import socket
from pathlib import Path
from typing import Final, NoReturn

from kvorum.autoscaler.actuators import Actuator
from kvorum.autoscaler.actuators.aws import AwsActuator
from kvorum.autoscaler.actuators.dry_run import DryRunActuator
from kvorum.autoscaler.actuators.kubernetes import KubernetesActuator
from kvorum.autoscaler.actuators.local import LocalActuator
from kvorum.autoscaler.forecast.forecaster import Forecaster
from kvorum.autoscaler.lease import LeaderElection
from kvorum.autoscaler.loop import ControlLoop
from kvorum.autoscaler.settings import AutoscalerSettings
from kvorum.client import AsyncAdmin
from kvorum.client.tuning import Tuning
from kvorum.core.errors import InvalidArgumentError
from kvorum.v1.autoscaler_state import STATE_POLICY, decode_state

_RESET_LEASE_S: Final = 60.0


def make_actuator(settings: AutoscalerSettings) -> Actuator:
    """Return the actuator that the settings name."""
    if settings.actuator == "aws":
        return AwsActuator(settings.aws)
    if settings.actuator == "kubernetes":
        return KubernetesActuator(settings.kubernetes)
    if settings.actuator == "local":
        return LocalActuator(Path(settings.local_dir))
    return DryRunActuator()


async def run(admin: AsyncAdmin, settings: AutoscalerSettings, actuator: Actuator) -> NoReturn:
    """Scale the cluster, or stand by while another autoscaler does, until cancelled.

    Raises:
        InvalidArgumentError: the settings do not fit the cluster or this installation.
        KvorumError: the cluster is unreachable at the start, or rejects the token.
    """
    try:
        Forecaster(settings.forecast)  # a standby must not find out later that torch is missing
    except InvalidArgumentError as error:
        error.field = f"forecast.{error.field}"
        raise
    state = decode_state(await admin.policies.get(STATE_POLICY))
    resumes = state is not None and state.actuator == settings.actuator
    await actuator.check(await admin.cluster_map(), resumes=resumes)
    holder = _unique_name()
    election = LeaderElection(admin.policies, holder, settings.lease_s)
    await election.run(lambda fence: ControlLoop(admin, actuator, settings, holder, fence).run())


async def reset(admin: AsyncAdmin) -> None:
    """End the offload and the tuning, and delete the state. The forecast history is kept.

    Raises:
        InvalidArgumentError: an autoscaler is active.
    """
    name = _unique_name()
    fence, holder = await admin.policies.lease(name, _RESET_LEASE_S)
    if not fence:
        raise InvalidArgumentError(f"the autoscaler {holder} is active", hint="stop it first")
    try:
        await admin.edges.offload(0.0, fence=fence)
        await admin.tuning.set(Tuning(), fence=fence)
        await admin.policies.set(STATE_POLICY, b"", fence=fence)
    finally:
        await admin.policies.lease(name, 0, fence=fence)


def _unique_name() -> str:
    host = re.sub(r"[^a-z0-9.-]", "-", socket.gethostname().lower())[:64]
    return f"{host}-{os.getpid()}-{secrets.token_hex(2)}"
