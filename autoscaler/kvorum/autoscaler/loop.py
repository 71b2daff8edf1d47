"""The loop of the active autoscaler: read the signals, decide, apply, and store the state."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Final, NoReturn

from kvorum.autoscaler.actuators import Actuator
from kvorum.autoscaler.actuators.kubernetes import DelegatingResizer, KubernetesActuator
from kvorum.autoscaler.control.controller import Controller
from kvorum.autoscaler.forecast.forecaster import Forecaster
from kvorum.autoscaler.model import Decision, Observation
from kvorum.autoscaler.resize.resizer import Resizer, Survey
from kvorum.autoscaler.resize.steps import Goal, Step, progress, wanted_shards
from kvorum.autoscaler.settings import AutoscalerSettings, sizing_values
from kvorum.autoscaler.signals.estimator import Reading
from kvorum.autoscaler.signals.source import SignalSource
from kvorum.client import AsyncAdmin
from kvorum.client.tuning import Tuning
from kvorum.core.errors import InvalidArgumentError, KvorumError, LeaseExpiredError
from kvorum.v1.autoscaler_pb2 import AutoscalerState
from kvorum.v1.autoscaler_state import STATE_POLICY, decode_state

_LOG: Final = logging.getLogger(__name__)

HISTORY_POLICY: Final = "autoscaler/history"
HOST_HISTORY_POLICY: Final = "autoscaler/host-history"
DECISIONS_MAX: Final = 20
"""Decisions that are kept for the status page."""
STEPS_MAX: Final = 6
"""Steps of a scale-out or scale-in that follow one decision without a pause."""
_ERROR_CHARS_MAX: Final = 500
_FIRST_INTERVAL_S: Final = 5.0
_HISTORY_S: Final = 5.0
_HOST_TOKENS_UNIT: Final = 1e6
"""Keeps the hosts' tokens per second within the range of the stored history."""


class ControlLoop:
    """One term of an autoscaler as the lease holder. It resumes from its predecessor's state."""

    def __init__(
        self,
        admin: AsyncAdmin,
        actuator: Actuator,
        settings: AutoscalerSettings,
        holder: str,
        fence: int,
    ) -> None:
        self._admin = admin
        self._actuator = actuator
        self._settings = settings
        self._holder = holder
        self._fence = fence
        self._signals = SignalSource(admin, settings.signals)
        self._resizer = (
            DelegatingResizer(admin, actuator)
            if isinstance(actuator, KubernetesActuator)
            else Resizer(admin, actuator, fence, settings.wait_max_s)
        )
        self._forecaster = Forecaster(settings.forecast)
        self._host_forecaster: Forecaster | None = None
        self._controller = Controller(settings.control, self._forecaster)
        self._state = AutoscalerState()
        self._edges = 0
        self._errors: list[str] = []

    async def run(self) -> None:
        """Run until cancelled. Raises `LeaseExpiredError` once another autoscaler is active."""
        await self._restore()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._maintain_forecast())
            group.create_task(self._control())

    async def _control(self) -> NoReturn:
        await self._signals.read(time.time())  # rates need an earlier reading
        await asyncio.sleep(min(self._settings.interval_s, _FIRST_INTERVAL_S))
        while True:
            due_s = time.monotonic() + self._settings.interval_s
            try:
                await self.step(time.time())
            except LeaseExpiredError:
                raise
            except KvorumError as error:
                _LOG.warning("step failed, holding: %s", error)
            await asyncio.sleep(max(due_s - time.monotonic(), 0))

    async def _restore(self) -> None:
        settings, policies = self._settings, self._admin.policies
        self._state = decode_state(await policies.get(STATE_POLICY)) or AutoscalerState()
        self._state.holder, self._state.actuator = self._holder, settings.actuator
        self._state.interval_s = settings.interval_s
        self._state.settings = json.dumps(sizing_values(settings))
        history = await policies.get(HISTORY_POLICY)
        with _discarding("forecast history"):
            if history:
                self._forecaster = Forecaster.from_bytes(history, settings.forecast)
        history = await policies.get(HOST_HISTORY_POLICY)
        with _discarding("forecast history of the hosts"):
            if history:
                self._host_forecaster = Forecaster.from_bytes(history, settings.forecast)
        self._controller = Controller(settings.control, self._forecaster)
        with _discarding("controller state"):
            if self._state.controller:
                self._controller.restore(json.loads(self._state.controller))

    async def _maintain_forecast(self) -> NoReturn:
        """Repeat the backtest, and store the history once per bucket and at the end."""
        settings, refit_s = self._settings.forecast, 0.0
        while True:
            if time.monotonic() >= refit_s:
                refit_s = time.monotonic() + settings.refit_s
                for forecaster in self._forecasters().values():
                    await asyncio.to_thread(forecaster.refit)
            try:
                await asyncio.sleep(settings.bucket_s)
            finally:
                await self._store_history()

    def _forecasters(self) -> dict[str, Forecaster]:
        """Return the forecasters by the policy that stores their history."""
        found = {HISTORY_POLICY: self._forecaster, HOST_HISTORY_POLICY: self._host_forecaster}
        return {policy: one for policy, one in found.items() if one is not None}

    def _forecast_host_peak(self, now_s: float, reading: Reading) -> bool:
        """Record the hosts' lookups, and return whether they are about to rise.

        The members' demand does not show that: full hosts fill the directory day and night.
        """
        if reading.hosts is None or not reading.signals["hosts"]:
            return False
        if self._host_forecaster is None:
            self._host_forecaster = Forecaster(self._settings.forecast)
        self._host_forecaster.observe(now_s, reading.hosts.tokens_per_s / _HOST_TOKENS_UNIT)
        forecast, share = self._host_forecaster.forecast(), self._settings.control.warm_rise
        return forecast is not None and forecast.rise > share * forecast.demand

    async def _store_history(self) -> None:
        try:
            async with asyncio.timeout(_HISTORY_S):
                for policy, forecaster in self._forecasters().items():
                    await self._admin.policies.set(policy, forecaster.to_bytes(), fence=self._fence)
        except (KvorumError, TimeoutError) as error:
            _LOG.info("forecast history not stored: %r", error)

    async def step(self, now_s: float) -> AutoscalerState:
        """Run one control step and return the state that it stored."""
        stored = Goal(self._state.goal_shards, frozenset(self._state.retiring))
        goal, reading, _ = await asyncio.gather(
            self._resizer.current_goal(stored), self._signals.read(now_s), self._count_edges()
        )
        degraded = reading.degraded or ("metrics are missing" if reading.demand is None else "")
        survey = await self._resizer.survey(goal, degraded)
        counts, zones = progress(goal, survey.observed), len(survey.cluster_map.zones)
        decision = self._controller.step(
            Observation(
                time_s=now_s,
                demand=reading.demand,
                **counts._asdict(),
                edges=self._edges,
                zones=zones,
                disk_fill=reading.signals["disk_fill"] or 0.0,
                degraded=bool(reading.degraded),
                offloadable=reading.offloadable,
                floor=reading.floor,
            )
        )
        if self._forecast_host_peak(now_s, reading):
            decision = replace(decision, warm=True)
        self._record(now_s, decision)
        self._record_signals(reading, decision, counts.shards, zones)
        if decision.shards != counts.shards + counts.starting - counts.draining:
            goal = goal._replace(shards=decision.shards)
        self._errors = []
        if self._settings.actuator != "dry-run":
            await self._apply(now_s, decision, goal, survey)
        elif decision.action != "hold":
            wanted = wanted_shards(goal, survey.observed)
            await self._actuator.provide(wanted, survey.cluster_map.zones)
            await self._actuator.scale_edges(decision.edges)
        error = "; ".join(dict.fromkeys(self._errors))[:_ERROR_CHARS_MAX]
        if error and error != self._state.error:
            _LOG.warning("cannot apply the decision: %s", error)
        self._state.error = error
        await self._store()
        return self._state

    async def _count_edges(self) -> None:
        with contextlib.suppress(KvorumError, TimeoutError):
            async with asyncio.timeout(self._settings.signals.timeout_s):
                self._edges = sum(edge.ready for edge in await self._admin.edges.list())

    async def _apply(self, now_s: float, decision: Decision, goal: Goal, survey: Survey) -> None:
        """Apply each part of a decision, even if another fails."""
        self._state.goal_shards = goal.shards
        tuning = Tuning(
            compact=decision.level == 1,
            eviction=self._settings.schedule.policy_at(now_s),
            warm=decision.warm,
        )
        with self._collecting_errors():
            await self._admin.edges.offload(decision.offload, fence=self._fence)
            await self._actuator.scale_edges(decision.edges)
        with self._collecting_errors():
            await self._admin.tuning.set(tuning, fence=self._fence)
        with self._collecting_errors():
            for _ in range(STEPS_MAX):
                step = await self._resizer.advance(goal, survey, self._store_goal)
                if step.action in ("idle", "wait", "finish"):
                    break
                goal = Goal(self._state.goal_shards, frozenset(self._state.retiring))
                survey = await self._resizer.survey(goal, survey.observed.degraded)

    @contextlib.contextmanager
    def _collecting_errors(self) -> Iterator[None]:
        try:
            yield
        except LeaseExpiredError:
            raise
        except KvorumError as error:
            self._errors.append(str(error))

    def _record(self, now_s: float, decision: Decision) -> None:
        state, action = self._state, decision.action
        if self._settings.actuator == "dry-run":
            decision = replace(decision, reason=f"dry run: {decision.reason}")
            # Nothing is applied, so the controller repeats its last request.
            requests = [one for one in state.decisions if one.action.startswith("scale_")]
            if requests and (requests[-1].action, requests[-1].shards) == (action, decision.shards):
                action = "hold"
        if action == "hold" and decision.level != (state.level or 1):
            action = "level"
        log = _LOG.debug if action == "hold" else _LOG.info
        log("decision: action=%s level=%d: %s", action, decision.level, decision.reason)
        if action != "hold":
            state.decisions.add(
                unix_s=now_s,
                action=action,
                reason=decision.reason,
                level=decision.level,
                shards=decision.shards,
            )
            del state.decisions[:-DECISIONS_MAX]
            state.decision_counts[action] += 1
        state.unix_s, state.level, state.reason = now_s, decision.level, decision.reason
        state.shards, state.edges, state.offload = decision.shards, decision.edges, decision.offload
        state.controller = json.dumps(self._controller.state())

    def _record_signals(
        self, reading: Reading, decision: Decision, shards: int, zones: int
    ) -> None:
        settings, marginal = self._settings, None
        self._state.is_marginal_low = False
        if reading.demand is not None:
            model = reading.cost_model(settings.cost, settings.control, zones)
            marginal = model.marginal(shards)
            self._state.is_marginal_low = model.is_marginal_low(shards)
        signals = {
            **reading.signals,
            "load": decision.load,
            "forecast": decision.forecast,
            "forecast_error": decision.forecast_error,
            "marginal_performance_per_cost": marginal,
        }
        self._state.signals.clear()
        self._state.signals.update({n: value for n, value in signals.items() if value is not None})

    async def _store_goal(self, goal: Goal, step: Step) -> None:
        state = self._state
        if step.text and step.text != state.progress:
            _LOG.info("resize: %s", step.text)
        state.goal_shards, state.progress = goal.shards, step.text
        state.retiring[:] = sorted(goal.retiring)
        await self._store()

    async def _store(self) -> None:
        value = self._state.SerializeToString(deterministic=True)
        await self._admin.policies.set(STATE_POLICY, value, fence=self._fence)


@contextlib.contextmanager
def _discarding(what: str) -> Iterator[None]:
    try:
        yield
    except (InvalidArgumentError, ValueError) as error:
        _LOG.warning("discarding the stored %s: %s", what, error)
