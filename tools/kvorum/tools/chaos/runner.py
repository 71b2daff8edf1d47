"""Runs a chaos scenario: start workloads, inject the fault, wait for recovery, and check."""

from __future__ import annotations

import asyncio
import os
import random
import secrets
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from kvorum.client import AsyncAdmin, NamespacePolicy, Tls
from kvorum.client.config import environment
from kvorum.core.errors import DeadlineError, ErrorCode, UnavailableError
from kvorum.node.config import MEMORY_MIN
from kvorum.placement.cluster_file import DEFAULT_TENANT
from kvorum.placement.credentials import ANONYMOUS, Credential, effective, token_digest
from kvorum.tools.chaos.checks import ReplicaComparer, StatusMonitor, check_histories, invented
from kvorum.tools.chaos.report import ChaosReport
from kvorum.tools.chaos.scenarios import SCENARIOS, FaultInjector, Scenario
from kvorum.tools.chaos.target_cluster import Capability, LocalTargetCluster, TargetCluster, missing
from kvorum.tools.chaos.target_release import ReleaseTarget
from kvorum.tools.chaos.timeline import Attempt, Outage, Phase, StrongResponse, Timeline
from kvorum.tools.chaos.workloads.clients import ClientFactory, RetryWindow, ZoneClients
from kvorum.tools.chaos.workloads.conflicts import ConflictWorkload
from kvorum.tools.chaos.workloads.eventual import (
    ARENA_BYTES_EACH,
    REPLICAS,
    BurstWorkload,
    EventualWorkload,
    policy_of,
)
from kvorum.tools.chaos.workloads.eventual import NAMESPACE as PROMPTS
from kvorum.tools.chaos.workloads.hosts import NAMESPACE as ON_HOSTS
from kvorum.tools.chaos.workloads.hosts import HostWorkload
from kvorum.tools.chaos.workloads.strong import NAMESPACE as STRONG
from kvorum.tools.chaos.workloads.strong import StrongWorkload
from kvorum.tools.chaos.workloads.survivors import SurvivorWorkload
from kvorum.tools.errors import FileError, UnsupportedError, UsageError, file_errors
from kvorum.tools.inputs import read_cluster_file
from kvorum.tools.local import trial_files
from kvorum.tools.local.cluster import LocalSettings
from kvorum.tools.local.scratch_directory import temporary_directory

NAMESPACES: Final = (STRONG, PROMPTS)
"""The namespaces that every run creates."""

CONNECT_S: Final = 60.0
SETTLE_S: Final = 90.0
"""The longest wait for recovery; above every criterion's limit."""

_BEFORE: Final = 0.25
_DURING: Final = 0.35
_AFTER: Final = 0.4
_STRONG_REST_S: Final = 0.05
_POLL_S: Final = 0.5
_WRITE_S: Final = 5.0
_PINS_S: Final = 10.0
"""How long the reads of pins are retried."""
_CLIENT_HOSTS_PER_ZONE: Final = 2
_HOST_LIMITS: Final = {"pins_lost": 0, "survivor_misses": 0}

_MEMORY_BYTES: Final = 128 << 20
_FULL_MEMORY_BYTES: Final = 2 << 20
"""Half of what a zone holds of the prompts that are read throughout a run."""
_DRIVE_BYTES: Final = 1 << 30
"""The cold tier of a scenario that needs one, without `--disk`."""
_START_S: Final = 180.0
"""Long, because nodes restart under client load."""
_NAME_BYTES: Final = 4


@dataclass(frozen=True, slots=True)
class RunPlan:
    """The parameters of a run.

    Attributes:
        duration_s: how long clients run; extended if the fault takes longer.
        seed: selects nodes and operations. Real processes do not repeat a run exactly.
        directory: where histories are written.
        progress: receives progress messages.
        fault_s: how long the fault lasts; None for about a third of the duration.
        blocks: additional small blocks to store during the fault.
    """

    duration_s: float
    seed: int
    directory: Path
    progress: Callable[[str], None] = lambda _: None
    fault_s: float | None = None
    blocks: int = 0

    @property
    def span_s(self) -> float:
        """Seconds that the fault lasts."""
        return self.duration_s * _DURING if self.fault_s is None else self.fault_s

    @property
    def total_s(self) -> float:
        """How long clients run, unless the fault overruns."""
        return self.duration_s * (_BEFORE + _AFTER) + self.span_s


class Release(NamedTuple):
    """A Helm release; without a namespace, that of the service account or kubeconfig context."""

    name: str
    namespace: str | None


class _Access(NamedTuple):
    tenant: str
    token: str | None = None
    tls: Tls | None = None


class ScenarioRun:
    """Runs one scenario once."""

    def __init__(
        self, scenario: Scenario, target: TargetCluster, factory: ClientFactory, plan: RunPlan
    ) -> None:
        self._scenario = scenario
        self._target = target
        self._plan = plan
        self._factory = factory
        self._zones = factory.zones
        self._begun = 0.0
        self._timeline = Timeline()
        self._strong = StrongWorkload(
            factory, plan.directory, plan.seed, per_zone=1, rest_s=_STRONG_REST_S
        )
        self._strong.tally.on_done = self._record_response
        self._strong.tally.on_attempt = self._record_attempt
        self._prompts = EventualWorkload(
            factory, plan.directory, self._timeline, self._now_s, plan.seed
        )
        self._replicas = ReplicaComparer(
            target.file,
            factory.name(PROMPTS),
            min(REPLICAS, len(factory.zones)),
            factory.tenant,
            cluster_map=target.map,
            tls=factory.tls,
        )
        self._writers = ZoneClients(factory, PROMPTS, policy_of(factory), _WRITE_S)
        self._conflicts = ConflictWorkload(self._writers, self._prompts.marker)
        self._burst = BurstWorkload(self._writers, plan.blocks)
        by_zone = [[one.name for one in target.hosts if one.zone == zone] for zone in self._zones]
        hosts = [name for names in by_zone for name in names[:_CLIENT_HOSTS_PER_ZONE]]
        self._has_drives = (
            isinstance(target, LocalTargetCluster) and target.cluster.settings.disk_bytes > 0
        )
        self._hosts = HostWorkload(
            factory,
            hosts,
            self._timeline,
            self._now_s,
            plan.seed,
            has_drives=self._has_drives,
            members=[member.name for member in target.members],
        )
        self._survivors = SurvivorWorkload(self._hosts.clients, self._timeline)
        policy = NamespacePolicy(tier="strong")
        self._watcher = factory.client(STRONG, policy, "", None, CONNECT_S)
        self._monitor = StatusMonitor(self._watcher, self._now_s)
        self._timeline.healthy = self._monitor.healthy

    async def run(self) -> ChaosReport:
        """Run the scenario.

        Raises:
            KvorumError: the cluster is unavailable before the fault.
            UnsupportedError: the cluster or this machine does not support the fault.
        """
        async with self._replicas:
            try:
                self._plan.progress("connecting clients and storing prompts")
                await self._watcher.connect(CONNECT_S)
                await self._strong.start(CONNECT_S)
                await self._prompts.start(CONNECT_S)
                await self._writers.start(CONNECT_S)
                await self._hosts.start(CONNECT_S)
                await self._survivors.start()
                if await self._restored() is None:
                    raise DeadlineError("the replicas did not converge before the fault")
                return await self._work()
            finally:
                await self._hosts.close()
                await self._writers.close()
                await self._prompts.close()
                await self._strong.close()
                await self._watcher.close()

    def _record_response(self, zone: str) -> None:
        self._timeline.responses.append(StrongResponse(self._now_s(), zone))

    def _record_attempt(self, stream: str, is_refused: bool) -> None:
        self._timeline.attempts.append(Attempt(self._now_s(), stream, is_refused))

    @contextmanager
    def _down(self, names: Collection[str]) -> Iterator[None]:
        outage = Outage(frozenset(names), self._now_s())
        self._timeline.outages.append(outage)
        try:
            yield
        finally:
            outage.end_s = self._now_s()

    def _confirm(self) -> None:
        self._timeline.confirmed += 1

    async def _check_pins(self) -> None:
        await self._survivors.check_pins(RetryWindow(self._now_s, self._now_s() + _PINS_S))

    async def _serving_hosts(self) -> set[str]:
        if not self._target.hosts:
            return set()
        factory = self._factory
        async with AsyncAdmin(factory.endpoints, token=factory.token, tls=factory.tls) as admin:
            return {host.name for host in await admin.hosts() if not host.problem}

    def _now_s(self) -> float:
        return time.monotonic() - self._begun

    async def _work(self) -> ChaosReport:
        stop, timeline = asyncio.Event(), self._timeline
        timeline.errors.clear()
        timeline.attempts.clear()
        self._begun = time.monotonic()
        async with asyncio.TaskGroup() as group:
            strong = group.create_task(self._strong.run(stop))
            others = [
                group.create_task(self._prompts.run(stop, self._plan.total_s)),
                group.create_task(self._conflicts.run(stop, self._plan.total_s)),
                group.create_task(self._hosts.run(stop, self._plan.total_s)),
                group.create_task(self._survivors.run(stop)),
                group.create_task(self._monitor.watch(stop)),
            ]
            try:
                restored_s = await self._inject()
                least_s = timeline.healed_s + self._plan.duration_s * _AFTER
                await asyncio.sleep(max(self._plan.total_s, least_s) - self._now_s())
            finally:
                timeline.end_s = self._now_s()
                stop.set()
            self._plan.progress("stopping clients and auditing all data")
            await asyncio.gather(*others)
            equal_s = await self._wait(self._replicas.is_converged)
            kept = await self._audit()
            await strong
        await self._strong.close()
        await self._prompts.close()
        return await self._report(
            {
                "serves_again_s": timeline.serves_again_s(self._zones),
                "replication_restored_s": restored_s,
                "digests_equal_s": equal_s,
                **kept,
            }
        )

    async def _audit(self) -> dict[str, float | None]:
        """Read back everything that the eventual tier acknowledged."""
        retry_window = RetryWindow(self._now_s, self._now_s() + SETTLE_S)
        lost = await self._prompts.audit(SETTLE_S) + await self._burst.audit(retry_window)
        conflicts = await self._conflicts.audit(retry_window)
        self._timeline.wrong += conflicts.wrong
        on_hosts = await self._hosts.audit(RetryWindow(self._now_s, self._now_s() + SETTLE_S))
        return {
            **on_hosts,
            **await self._survivors.audit(RetryWindow(self._now_s, self._now_s() + _PINS_S)),
            "blocks_lost": lost + conflicts.lost,
            "blocks_stored": self._prompts.stored + self._burst.stored + conflicts.keys,
            "keys_contested": conflicts.keys,
            "blocks_split": conflicts.split,
            "deletes_undone": conflicts.returned + len(self._hosts.returned),
            "values_unsettled": conflicts.unsettled,
            "pipe_fill": self._monitor.fill,
            "pipe_overflows": self._monitor.overflows,
        }

    async def _inject(self) -> float | None:
        """Run the fault; return the time from its end until all copies were restored."""
        timeline, plan = self._timeline, self._plan
        plan.progress("running the workload")
        await asyncio.sleep(plan.duration_s * _BEFORE)
        plan.progress(f"injecting the fault: {self._scenario.summary}")
        injector = FaultInjector(
            target=self._target,
            watcher=self._watcher,
            marker=self._prompts.marker,
            span_s=plan.span_s,
            rng=random.Random(plan.seed),  # noqa: S311  # no secret
            begin=lambda: timeline.injections.append(self._now_s()),
            down=self._down,
            confirm=self._confirm,
            check_pins=self._check_pins,
            serving_hosts=self._serving_hosts,
        )
        timeline.fault_s = self._now_s()
        burst = asyncio.create_task(self._burst.run(plan.span_s))
        try:
            await self._scenario.act(injector)
            timeline.healed_s = self._now_s()
            plan.progress("fault removed; waiting for recovery")
            restored_s = await self._restored()
        finally:
            await burst  # a busy machine may not store them all while the fault lasts
        await self._wait(self._serves)
        return restored_s

    async def _serves(self) -> bool:
        return self._timeline.serves_again_s(self._zones) is not None

    async def _restored(self) -> float | None:
        """Return the time until every bucket has converged once and no strong copy is missing.

        Clients keep storing, so the buckets may never all agree at the same moment.
        """
        missing = set(self._replicas.places)

        async def is_restored() -> bool:
            missing.difference_update(await self._replicas.converged())
            return not missing and not await self._under_replicated()

        return await self._wait(is_restored)

    async def _under_replicated(self) -> int:
        try:
            nodes = await self._watcher.status()
        except (UnavailableError, DeadlineError):
            # After all nodes were down, the watcher may reconnect later than the other clients.
            return len(self._target.members)
        return sum(
            1 if node.error else node.counters.get("strong_under_replicated", 0) for node in nodes
        )

    async def _wait(self, holds: Callable[[], Awaitable[bool]]) -> float | None:
        """Return the seconds until `holds` is true; None after `SETTLE_S`."""
        begun = time.monotonic()
        while not await holds():
            if time.monotonic() - begun > SETTLE_S:
                return None
            await asyncio.sleep(_POLL_S)
        return time.monotonic() - begun

    async def _report(self, measured: dict[str, float | None]) -> ChaosReport:
        histories = [*self._strong.histories, *self._prompts.histories]
        audit = self._strong.auditor.history
        report, lost = await asyncio.to_thread(check_histories, histories, audit)
        timeline, tally = self._timeline, self._strong.tally
        if Capability.HOSTS in self._scenario.needs:  # the members' reads are not affected
            timeline.readings = self._hosts.readings
        errors = Counter({f"strong: {code}": count for code, count in tally.failed.items()})
        before, during = (timeline.hit_ratio(phase) for phase in (Phase.BEFORE, Phase.DURING))
        measured |= {
            "faults": timeline.confirmed,
            "prompts_read": min(len(timeline.read_in(phase)) for phase in Phase),
            "operations_checked": report.operations,
            "keys_audited": lost.keys,
            "acked_lost": lost.violated,
            "wrong_bytes": invented(report) + timeline.wrong + tally.wrong,
            "impossible_keys": report.violated,
            "undecided_keys": len(report.gave_up) + len(lost.gave_up),
            "unread_keys": len(tally.defects),
            "hit_ratio_dip": None if before is None or during is None else before - during,
            "stale_window_s": timeline.stale_window_s(),
            "strong_silence_s": timeline.silence_s(),
            "refused_while_healthy_s": timeline.refused_while_healthy_s(),
            "failed_requests": sum(one.is_refused for one in timeline.attempts),
            "unknown_outcomes": tally.failed[ErrorCode.OUTCOME_UNKNOWN.name],
        }
        return ChaosReport(
            scenario=self._scenario.name,
            limits={**self._scenario.limits, **(_HOST_LIMITS if self._target.hosts else {})},
            measured=measured,
            timeline=timeline,
            errors=dict(sorted((errors + timeline.errors).items())),
            troubles=[
                *tally.defects,
                *self._hosts.returned.values(),
                *(f"{one.key}: {one.kind}" for one in report.violations),
            ],
            load_per_core=os.getloadavg()[0] / (os.cpu_count() or 1),
            minimums=self._host_minimums(),
        )

    def _host_minimums(self) -> dict[str, float]:
        """Return the criteria which show that the paths of host nodes ran."""
        hosts, survivors = len(self._hosts.clients), len(self._survivors.survivors())
        if not hosts:
            return {}
        minimums: dict[str, float] = {
            "local_hits": 1,
            "remote_hits": min(hosts - 1, 1),
            "survivor_hits": min(survivors, 1),
            "pins_read": 1,
            "hosts_audited": hosts,
        }
        if Capability.HOSTS in self._scenario.needs:
            minimums["deletes_while_away"] = 1
        if isinstance(self._target, LocalTargetCluster):  # elsewhere, other traffic evicts them
            loses_blocks = Capability.CRASHES in self._scenario.needs and not self._has_drives
            minimums["hosts_with_old_blocks"] = survivors if loses_blocks else hosts
        return minimums


def check_machine(scenario: Scenario) -> None:
    """Raise `UnsupportedError` if this machine cannot run the scenario."""
    for need in sorted(scenario.needs):
        if why := missing(need):
            raise UnsupportedError(f"{scenario.name} cannot run on this machine: {why}")


def run_on_local_cluster(
    scenario: Scenario, plan: RunPlan, shards: int, disk_bytes: int = 0
) -> ChaosReport:
    """Run a scenario on a cluster that is started for it; with a disk, its arenas are full."""
    memory_bytes = _FULL_MEMORY_BYTES // shards if disk_bytes else _MEMORY_BYTES
    if Capability.DRIVES in scenario.needs:
        disk_bytes = disk_bytes or _DRIVE_BYTES
    settings = LocalSettings(
        shards=shards,
        memory_bytes=max(memory_bytes, MEMORY_MIN) + plan.blocks * ARENA_BYTES_EACH,
        disk_bytes=disk_bytes,
        directory=plan.directory,
        start_s=_START_S,
    )
    needs = scenario.needs | {Capability.HOSTS} if scenario.affects_hosts else scenario.needs
    with LocalTargetCluster(settings, needs) as target:
        return asyncio.run(_run(scenario, target, plan, _Access(DEFAULT_TENANT)))


def run_on_existing_cluster(
    scenario: Scenario, plan: RunPlan, path: Path, token: str | None
) -> ChaosReport:
    """Run a scenario on a cluster that is already running on this machine.

    Raises:
        UnsupportedError: the scenario needs a test cluster, or a node is not local.
        UsageError: the token belongs to no tenant.
        FileError: the cluster file cannot be read.
    """
    _check_abilities(scenario, TargetCluster, "--cluster")
    file = read_cluster_file(path)
    tenant = DEFAULT_TENANT if file.is_open else _tenant(effective(file).values(), token)
    return asyncio.run(_run(scenario, TargetCluster(file), plan, _Access(tenant, token)))


def run_on_release(
    scenario: Scenario, plan: RunPlan, path: Path, token: str | None, release: Release
) -> ChaosReport:
    """Run a scenario on a Helm release, with the certificates in the environment.

    Raises:
        UnsupportedError: the scenario needs a test cluster.
        UsageError: the release does not run this cluster, or the token belongs to no tenant.
        KvorumError: Kubernetes refuses a request, or the cluster is not ready.
    """
    _check_abilities(scenario, ReleaseTarget, "--release")
    from kvorum.autoscaler.kubernetes import api  # noqa: PLC0415  # an extra

    file, tls = read_cluster_file(path), environment.tls_files()
    seeds = [member.address for member in file.map.shard_members(0)]

    async def connect_and_run() -> ChaosReport:
        async with api.connect(release.namespace) as kubernetes:
            async with AsyncAdmin(seeds, token=file.admin_token, tls=tls) as admin:
                cluster_map, known = await admin.cluster_map(), await admin.credentials.all()
                hosts = await admin.hosts() if scenario.affects_hosts else []
            access = _Access(_tenant(known, token), token, tls)
            target = await ReleaseTarget.find(kubernetes, release.name, file, cluster_map)
            if hosts:
                await target.include_hosts(hosts)
            return await _run(scenario, target, plan, access)

    return asyncio.run(connect_and_run())


def _check_abilities(scenario: Scenario, kind: type[TargetCluster], flag: str) -> None:
    if lacking := scenario.needs - kind.abilities:
        able = [one.name for one in SCENARIOS.values() if one.needs <= kind.abilities]
        raise UnsupportedError(
            f"{scenario.name} cannot run with {flag}: it needs control of "
            f"{', '.join(sorted(lacking))}",
            field=flag,
            limit=", ".join(able),
        )


async def _run(
    scenario: Scenario, target: TargetCluster, plan: RunPlan, access: _Access
) -> ChaosReport:
    factory = ClientFactory(
        endpoints=tuple(member.address for member in target.map.shard_members(0)),
        zones=tuple(sorted({member.zone for member in target.members})),
        run=f"chaos-{secrets.token_hex(_NAME_BYTES)}",
        tls=access.tls,
        tenant=access.tenant,
        token=access.token,
    )
    try:
        return await ScenarioRun(scenario, target, factory, plan).run()
    finally:
        if not isinstance(target, LocalTargetCluster):
            await _clean(factory, (*NAMESPACES, ON_HOSTS) if target.hosts else NAMESPACES)


async def _clean(factory: ClientFactory, namespaces: Iterable[str]) -> None:
    """Delete the run's namespaces."""
    async with AsyncAdmin(factory.endpoints, token=factory.token, tls=factory.tls) as admin:
        for namespace in namespaces:
            await admin.delete(factory.name(namespace))


def _tenant(known: Iterable[Credential], token: str | None) -> str:
    digest = ANONYMOUS if token is None else token_digest(token)
    for credential in known:
        if credential.is_tenant and any(one.sha256 == digest for one in credential.tokens):
            return credential.principal
    raise UsageError("missing or invalid tenant token", field="--token", limit="a tenant's token")


@contextmanager
def output_directory(log_dir: Path | None) -> Iterator[Path]:
    """Yield an empty directory for logs and histories; a temporary one without `log_dir`.

    Raises:
        FileError: `log_dir` is not empty or cannot be created.
    """
    if log_dir is None:
        with temporary_directory() as path:
            yield path
        return
    with file_errors("create", "--log-dir", log_dir):
        log_dir.mkdir(parents=True, exist_ok=True)
        if any(log_dir.iterdir()):
            raise FileError(
                f"{log_dir} is not empty", field="--log-dir", limit="an empty directory"
            )
    yield log_dir
    with suppress(OSError):  # the outcome matters more
        trial_files.remove_state(log_dir)
        (log_dir / trial_files.MARKER).unlink()
        (log_dir / trial_files.STATE).rmdir()
