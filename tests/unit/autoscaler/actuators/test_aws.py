"""The AWS actuator against moto's server on loopback."""

import secrets

import boto3
import pytest

from kvorum.autoscaler.actuators.aws import SHARD_TAG, AwsActuator, AwsSettings
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from kvorum.placement.slots import SlotMap
from kvorum.placement.topology import ClusterMap, Member
from tests.integration.cold_servers import S3Server

pytestmark = pytest.mark.slow

ZONES = ("a", "b")
REGION = "us-east-1"
MAP = ClusterMap(
    "c",
    1,
    tuple(Member(f"{zone}-0", zone, 0, f"127.0.0.1:{at + 1}") for at, zone in enumerate(ZONES)),
    SlotMap.even(1),
)


class Cloud:
    """One group with one untagged instance for each zone, and an empty one for edge nodes."""

    def __init__(self, url):
        self.url = url
        self.scaling, self.ec2 = (
            boto3.client(name, endpoint_url=url, region_name=REGION)
            for name in ("autoscaling", "ec2")
        )
        run = secrets.token_hex(4)  # moto's state belongs to the process
        self.names = {zone: f"{run}-{zone}" for zone in (*ZONES, "edge")}
        image = self.ec2.describe_images()["Images"][0]["ImageId"]
        self.ec2.create_launch_template(
            LaunchTemplateName=run,
            LaunchTemplateData={"ImageId": image, "InstanceType": "r7i.large"},
        )
        for zone, name in self.names.items():
            self.scaling.create_auto_scaling_group(
                AutoScalingGroupName=name,
                LaunchTemplate={"LaunchTemplateName": run, "Version": "1"},
                MinSize=0,
                MaxSize=6,
                DesiredCapacity=int(zone != "edge"),
                AvailabilityZones=[f"{REGION}a"],
            )

    def actuator(self, **changes):
        groups = ", ".join(f"{zone}={self.names[zone]}" for zone in ZONES)
        given = {"groups": groups, "edge_group": self.names["edge"]} | changes
        return AwsActuator(AwsSettings(**given, region=REGION, endpoint_url=self.url))

    def group(self, zone):
        found = self.scaling.describe_auto_scaling_groups(AutoScalingGroupNames=[self.names[zone]])
        return found["AutoScalingGroups"][0]

    def ids(self):
        return {one["InstanceId"] for zone in ZONES for one in self.group(zone)["Instances"]}

    def tag_all(self, shard):
        self.ec2.create_tags(Resources=list(self.ids()), Tags=[{"Key": SHARD_TAG, "Value": shard}])


@pytest.fixture
def cloud(monkeypatch):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "dummy")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "dummy")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    server = S3Server()
    try:
        yield Cloud(f"http://{server.host}:{server.port}")
    finally:
        server.stop()


@pytest.mark.smoke
async def test_groups_grow_by_two_and_lose_exactly_the_drained_instances(cloud):
    cloud.tag_all("0")
    await cloud.actuator().check(MAP)
    actuator, sizes = cloud.actuator(), []
    for _ in range(4):
        await actuator.provide(range(5), ZONES)
        sizes.append(cloud.group("a")["DesiredCapacity"])
    assert sizes == [3, 5, 5, 5]
    instances = await cloud.actuator().instances()  # as after a restart
    assert sorted(one.shard for one in instances) == [0, 0, 1, 1, 2, 2, 3, 3, 4, 4]
    assert all(one["ProtectedFromScaleIn"] for one in cloud.group("b")["Instances"])

    drained = [one for one in instances if one.shard in (1, 3, 4)]
    for size in (3, 2, 2):
        await actuator.stop(drained)
        assert [cloud.group(zone)["DesiredCapacity"] for zone in ZONES] == [size, size]
    assert cloud.ids() == {one.id for one in instances if one.shard in (0, 2)}

    for _ in range(2):
        await actuator.provide({0, 1, 2}, ZONES)
    before = cloud.ids()
    await actuator.stop(drained)  # a replaced autoscaler repeats its last request
    assert cloud.ids() == before
    assert len(before) == 6


async def test_a_replacement_gets_the_shard_and_limits_are_reported(cloud):
    cloud.tag_all("0")
    actuator = cloud.actuator()
    lost = cloud.group("a")["Instances"][0]["InstanceId"]
    cloud.scaling.terminate_instance_in_auto_scaling_group(
        InstanceId=lost, ShouldDecrementDesiredCapacity=False
    )
    await actuator.check(MAP, resumes=True)  # the autoscaler restarts meanwhile
    await actuator.provide({0}, ZONES)
    instances = await actuator.instances()
    assert [one.shard for one in instances] == [0, 0]
    assert lost not in {one.id for one in instances}

    with pytest.raises(UnavailableError, match="maximum size is 6"):
        await actuator.provide(range(7), ZONES)
    for count, size in ((4, 4), (9, 6), (0, 0)):
        await actuator.scale_edges(count)
        assert cloud.group("edge")["DesiredCapacity"] == size


async def test_groups_that_do_not_fit_the_cluster_are_refused(cloud):
    for changes, field, text in (
        ({}, "aws.groups", f"is tagged {SHARD_TAG}=0"),
        ({"groups": "a=one"}, "aws.groups", "one for each of a, b"),
        ({"groups": "a=one,b=two"}, "aws.groups", "not found"),
        ({"edge_group": "other"}, "aws.edge_group", "not found"),
    ):
        with pytest.raises(InvalidArgumentError, match=text) as caught:
            await cloud.actuator(**changes).check(MAP)
        assert caught.value.field == field


async def shards_of(cloud):
    return sorted(one.shard for one in await cloud.actuator().instances())


async def test_an_instance_in_standby_keeps_its_shard(cloud):
    cloud.tag_all("0")
    ids = [one["InstanceId"] for one in cloud.group("a")["Instances"]]
    group = {"AutoScalingGroupName": cloud.names["a"], "InstanceIds": ids}
    cloud.scaling.enter_standby(**group, ShouldDecrementDesiredCapacity=True)
    for _ in range(2):
        await cloud.actuator().provide({0}, ZONES)
    assert (cloud.group("a")["DesiredCapacity"], await shards_of(cloud)) == (0, [0, 0])


async def test_a_cancelled_scale_out_leaves_no_idle_instance(cloud):
    cloud.tag_all("0")
    before, actuator = cloud.ids(), cloud.actuator()
    for shards in ({0, 1, 2}, {0}):
        await actuator.provide(shards, ZONES)
    assert cloud.ids() == before


async def test_a_tag_that_is_not_visible_yet_is_not_given_again(cloud):
    cloud.tag_all("0")
    actuator, old = cloud.actuator(), cloud.ids()

    def hide_new_tags(parsed, **_):
        parsed["Tags"] = [tag for tag in parsed["Tags"] if tag["ResourceId"] in old]

    actuator._ec2.meta.events.register("after-call.*.DescribeTags", hide_new_tags)
    for shards in ({0, 2}, {0, 2}, {0, 1, 2}, {0, 1, 2}):
        await actuator.provide(shards, ZONES)
    assert await shards_of(cloud) == [0, 0, 1, 1, 2, 2]


async def test_edges_shrink_to_the_minimum_of_their_group(cloud):
    name = cloud.names["edge"]
    cloud.scaling.update_auto_scaling_group(AutoScalingGroupName=name, MinSize=1, DesiredCapacity=3)
    await cloud.actuator().scale_edges(0)
    assert cloud.group("edge")["DesiredCapacity"] == 1
