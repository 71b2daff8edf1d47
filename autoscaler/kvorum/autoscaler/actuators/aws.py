"""The actuator for AWS Auto Scaling groups, one per zone.

An instance belongs to the shard in its `kvorum-shard` tag, which its user data reads before it
starts the node. Tagged instances are protected from scale-in, and leave only by being
terminated by name, so AWS never chooses among them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, TypeVar

from kvorum.autoscaler.actuators import Instance
from kvorum.core.errors import InvalidArgumentError, UnavailableError, install_hint, shown
from kvorum.core.parsing.values import split_list
from kvorum.placement.topology import ClusterMap

SHARD_TAG: Final = "kvorum-shard"
STEP_INSTANCES: Final = 2
"""The most by which one call changes the size of a group."""

_CALL_S: Final = 10
_STANDBY_STATES: Final = ("Standby", "EnteringStandby")
"""An instance in these keeps its shard, but does not count towards the desired capacity."""
_LIVE_STATES: Final = (
    "Pending",
    "InService",
    "ReplacingRootVolume",
    "RootVolume",
    *_STANDBY_STATES,
)

T = TypeVar("T")


@dataclass(frozen=True, slots=True, kw_only=True)
class AwsSettings:
    """Settings of the AWS actuator. Credentials come from boto3's usual sources.

    Attributes:
        groups: the Auto Scaling group of each zone, as `a=kvorum-a,b=kvorum-b,c=kvorum-c`.
        edge_group: the Auto Scaling group of the edge nodes; empty if they are run otherwise.
        region: the AWS region; empty for that of the environment.
        endpoint_url: replaces the AWS API endpoints, for example with a VPC endpoint.
    """

    groups: str = ""
    edge_group: str = ""
    region: str = ""
    endpoint_url: str = ""

    def __post_init__(self) -> None:
        self.zone_groups()

    def zone_groups(self) -> dict[str, str]:
        """Return the group names by zone."""
        found: dict[str, str] = {}
        for item in split_list(self.groups):
            zone, _, name = (part.strip() for part in item.partition("="))
            if not (zone and name) or zone in found or name in (*found.values(), self.edge_group):
                raise InvalidArgumentError(
                    f"invalid or repeated group {shown(item)}",
                    field="groups",
                    limit="ZONE=GROUP, with a group of its own for each zone",
                )
            found[zone] = name
        return found


class _Group(NamedTuple):
    """An Auto Scaling group with its live instances."""

    name: str
    desired: int
    size_min: int
    size_max: int
    tagged: list[Instance]
    free: list[str]
    unprotected: set[str]
    in_service: set[str]
    standby: set[str]


class AwsActuator:
    """Resizes Auto Scaling groups through boto3, on a worker thread."""

    def __init__(self, settings: AwsSettings) -> None:
        try:
            import boto3  # noqa: PLC0415  # an extra
            from botocore.config import Config  # noqa: PLC0415  # an extra
            from botocore.exceptions import BotoCoreError, ClientError  # noqa: PLC0415  # an extra
        except ImportError as error:
            raise InvalidArgumentError(
                "boto3 is not installed", field="actuator", hint=install_hint("aws")
            ) from error
        self._errors = BotoCoreError, ClientError
        self._groups = settings.zone_groups()
        self._edge_group = settings.edge_group
        self._written: dict[str, str] = {}  # tags by instance, until DescribeTags has them
        config = Config(
            connect_timeout=_CALL_S,
            read_timeout=_CALL_S,
            retries={"mode": "standard", "total_max_attempts": 3},
        )
        try:
            session = boto3.Session(region_name=settings.region or None)
            self._scaling, self._ec2 = (
                session.client(name, endpoint_url=settings.endpoint_url or None, config=config)
                for name in ("autoscaling", "ec2")
            )
        except (BotoCoreError, ValueError) as error:
            field = "aws.region" if "region" in str(error).lower() else "aws"
            raise InvalidArgumentError(f"cannot set up AWS access: {error}", field=field) from error

    async def check(self, cluster_map: ClusterMap, *, resumes: bool = False) -> None:
        """See `Actuator.check`. An untagged member would be mistaken for a new instance.

        After the first start, a missing tag is a lost instance, whose replacement `provide` tags.
        """
        if set(self._groups) != set(cluster_map.zones):
            raise InvalidArgumentError(
                f"there are groups for the zones {', '.join(self._groups) or 'none'}",
                field="aws.groups",
                limit=f"one for each of {', '.join(cluster_map.zones)}",
            )
        await self._call(self._check, set() if resumes else set(cluster_map.slots.counts()))

    async def instances(self) -> Sequence[Instance]:
        """See `Actuator.instances`."""
        groups = [await self._call(self._describe, name) for name in self._groups.values()]
        return [instance for group in groups for instance in group.tagged]

    async def provide(self, shards: Collection[int], zones: Sequence[str]) -> None:
        """See `Actuator.provide`. An instance that AWS replaced gets its predecessor's shard."""
        for zone in zones:
            await self._call(self._provide, self._groups[zone], shards)

    async def stop(self, instances: Sequence[Instance]) -> None:
        """See `Actuator.stop`."""
        for name in self._groups.values():
            await self._call(self._terminate, name, instances)

    async def scale_edges(self, count: int) -> None:
        """See `Actuator.scale_edges`. Edge nodes hold no only copy, so any of them may go."""
        if self._edge_group:
            await self._call(self._scale_edges, count)

    async def _call(self, work: Callable[..., T], *args: object) -> T:
        try:
            return await asyncio.to_thread(work, *args)
        except self._errors as error:
            raise UnavailableError(f"AWS request failed: {error}") from error

    def _check(self, owners: set[int]) -> None:
        if self._edge_group:
            self._describe(self._edge_group, "aws.edge_group")
        for name in self._groups.values():
            group = self._describe(name)
            if missing := owners - {one.shard for one in group.tagged}:
                raise InvalidArgumentError(
                    f"no instance of {name} is tagged {SHARD_TAG}={min(missing)}",
                    field="aws.groups",
                    hint="tag each instance with the shard of its node",
                )

    def _describe(self, name: str, field: str = "aws.groups") -> _Group:
        response = self._scaling.describe_auto_scaling_groups(AutoScalingGroupNames=[name])
        if not response["AutoScalingGroups"]:
            raise InvalidArgumentError(f"Auto Scaling group {shown(name)} not found", field=field)
        (group,) = response["AutoScalingGroups"]
        live: dict[str, Any] = {
            one["InstanceId"]: one
            for one in group["Instances"]
            if one["LifecycleState"].startswith(_LIVE_STATES)
        }
        pages = self._ec2.get_paginator("describe_tags").paginate(
            Filters=[{"Name": "key", "Values": [SHARD_TAG]}]
        )
        tags = {tag["ResourceId"]: tag["Value"] for page in pages for tag in page["Tags"]}
        self._written = {id_: tag for id_, tag in self._written.items() if id_ not in tags}
        tags |= self._written
        states = {id_: one["LifecycleState"] for id_, one in live.items()}
        standby = {id_ for id_, state in states.items() if state.startswith(_STANDBY_STATES)}
        return _Group(
            name,
            group["DesiredCapacity"],
            group["MinSize"],
            group["MaxSize"],
            [Instance(id_, int(tags[id_])) for id_ in live if tags.get(id_, "").isdecimal()],
            sorted(live.keys() - tags.keys() - standby),
            {id_ for id_, one in live.items() if not one["ProtectedFromScaleIn"]},
            {id_ for id_, state in states.items() if state == "InService"},
            standby,
        )

    def _provide(self, name: str, shards: Collection[int]) -> None:
        group = self._describe(name)
        missing = sorted(set(shards) - {one.shard for one in group.tagged})
        assigned = [Instance(*pair) for pair in zip(group.free, missing, strict=False)]
        for instance in assigned:
            tag = {"Key": SHARD_TAG, "Value": str(instance.shard)}
            self._ec2.create_tags(Resources=[instance.id], Tags=[tag])
            self._written[instance.id] = tag["Value"]
        for instance in (*group.tagged, *assigned):
            if instance.id in group.unprotected & group.in_service:
                self._scaling.set_instance_protection(
                    AutoScalingGroupName=name, InstanceIds=[instance.id], ProtectedFromScaleIn=True
                )
        needed = sum(one.id not in group.standby for one in group.tagged) + len(missing)
        if needed > group.size_max:
            raise UnavailableError(
                f"{name} needs {needed} instances, but its maximum size is {group.size_max}",
                hint="raise it, or lower control.shards_max",
            )
        if needed > group.desired:
            self._resize(group, min(needed, group.desired + STEP_INSTANCES))
        elif not missing and group.unprotected.isdisjoint(one.id for one in group.tagged):
            # A scale-out was cancelled. AWS can only terminate the instances without a shard.
            size = max(needed, group.size_min, group.desired - STEP_INSTANCES)
            if size < group.desired:
                self._resize(group, size)

    def _terminate(self, name: str, instances: Sequence[Instance]) -> None:
        drained = [one for one in self._describe(name).tagged if one in instances]
        for instance in drained[:STEP_INSTANCES]:
            self._scaling.terminate_instance_in_auto_scaling_group(
                InstanceId=instance.id, ShouldDecrementDesiredCapacity=True
            )

    def _scale_edges(self, count: int) -> None:
        group = self._describe(self._edge_group, "aws.edge_group")
        if (count := max(min(count, group.size_max), group.size_min)) != group.desired:
            self._resize(group, count)

    def _resize(self, group: _Group, size: int) -> None:
        self._scaling.set_desired_capacity(
            AutoScalingGroupName=group.name, DesiredCapacity=size, HonorCooldown=False
        )
