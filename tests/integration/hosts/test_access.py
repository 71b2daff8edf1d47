"""Every listener and every RPC, as another local user, another tenant and without a token.

The listeners come from the sockets of the running processes, and the RPCs from the descriptors.
A new listener fails these tests until `support/access.py` tries it, and a new RPC until it is
listed here.
"""

from contextlib import contextmanager

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.placement.cluster_file import ClusterFile
from tests.integration.edge.test_edges import TOKENS
from tests.integration.hosts.fleet import MIB, new_fleet
from tests.integration.support.access import PUBLIC, Target, check_only_probes_are_served, served
from tests.integration.support.local_users import STRANGER, needs_root
from tests.integration.support.rpcs import METHODS
from tests.integration.support.usage import with_admin

pytestmark = [pytest.mark.slow, pytest.mark.smoke, needs_root]


def rpcs(**methods_by_service):
    return {
        f"{service}Service.{method}"
        for service, methods in methods_by_service.items()
        for method in methods.split()
    }


WITH_A_CERTIFICATE = PUBLIC | {
    "ClusterService.GetTopology",
    "ServerReflection.ServerReflectionInfo",
}
FOR_TENANTS = rpcs(
    Audit="ReportAudit ShareMatches WatchAudit",
    Batch="Batch",
    Bulk="Filter Hello Tally",
    Cache="Delete Erase Get Lookup Pin Put ResolveWrite Stat Touch Unpin",
    Cluster="GetNodeStatus WatchTopology",
    Directory="ListHosts",
    Host="LookupRemote",
    Named="DeleteNamed GetNamed ListNamed PutNamed WatchNamed",
    Namespace="""ConfirmRemoval CreateNamespace DeleteNamespace GetNamespace InvalidateNamespace
        ListNamespaces UpdateNamespace""",
    NodeHealth="GetHealth",
    Usage="GetHotKeys GetUsage ListHotPrefixes ListPrices ReportUsage",
)
FOR_OPERATORS_OR_NODES = rpcs(
    Autoscaler="GetPolicy SetPolicy UpdateLease",
    Backup="ExportCatalog ExportControl ExportEntries ImportControl ImportEntries ImportHosts",
    Cluster="DrainNode ReadmitVoter",
    Directory="Attach DrainHost Locate LogChanges PollChanges ReadChanges",
    Edge="Fill ReadInvalidations RenewEdge ReportUse",
    Group="Barrier Follow Propose Settle Submit",
    Host="Describe HoldPins",
    Load="GetLoad",
    Membership="Join ListCredentials RetireShard SetCredential",
    Move="Bring FindPins GetGroups GetPace GetPinUsage Leave",
    Namespace="ListQuotas SetQuota",
    NodeHealth="Hold ListChanges Refill Rejoin",
    Passage="ExportSlots FetchSlots",
    Raft="Connect",
    Replication="""Audit Digest Hello ListVersions MergePins Outline Prune Replicate ReportReads
        Resend""",
    Resp="Forward",
    Shard="CancelMoves GetMoves Rebalance ThrottleMoves",
    Strong="Discard Fetch Stage",
    Usage="SetHotPrefix SetPrices",
)
NOT_SERVED = {"Health.List"}
LISTENERS = {
    "kvorum-a-0": ["bulk", "bulk", "grpc", "http", "resp"],
    "host-0": ["bulk", "bulk", "grpc", "http"],
    "kvorum-edge-0": ["bulk", "bulk", "grpc", "http"],
}
"""The bulk plane has a port and a Unix socket."""

SHAPE = {"zones": 1, "hosts": 1, "resp": True, "memory_bytes": 64 * MIB}


def addresses(cluster, edges):
    return {one.name: one.address for one in (*cluster.members, *cluster.hosts, *edges)}


@contextmanager
def without_tls(**node_flags):
    with LocalCluster(LocalSettings(node_flags=node_flags, drain_s=0.1, **SHAPE)) as cluster:
        cluster.add_edge()
        admin_token = ClusterFile.parse(cluster.cluster_file.read_text()).admin_token
        edges = with_admin(cluster.endpoints, admin_token, lambda admin: admin.edges.list())
        with Target.of(cluster) as target:
            yield target, addresses(cluster, edges)


@pytest.fixture(scope="module")
def with_tls(tmp_path_factory):
    with new_fleet(tmp_path_factory.mktemp("access"), tenants=TOKENS, **SHAPE) as fleet:
        fleet.cluster.add_edge()
        with Target.of(fleet.cluster, "alpha", TOKENS["alpha"], fleet.pki) as target:
            yield target, addresses(fleet.cluster, fleet.edges())


def check_all_were_tried(attempts):
    listeners = sorted({one.listener for one in attempts}, key=lambda one: one.protocol)
    found = {name: [one.protocol for one in listeners if one.node == name] for name in LISTENERS}
    assert found == LISTENERS
    listed = WITH_A_CERTIFICATE | FOR_TENANTS | FOR_OPERATORS_OR_NODES | NOT_SERVED
    assert set(METHODS) == {name for name in listed if not name.startswith("/")}
    assert set(METHODS) - {one.request for one in attempts} == NOT_SERVED


def test_another_local_user_gets_only_the_probes_even_with_a_session():
    with without_tls() as (target, nodes):
        attempts = target.attempts(nodes)
        check_all_were_tried(attempts)
        check_only_probes_are_served(attempts)
        assert target.is_intact()


def test_an_admitted_user_is_served_on_every_port():
    with without_tls(**{"allow-users": str(STRANGER)}) as (target, nodes):
        attempts = target.attempts(nodes)
    ports = {one.listener for one in attempts if not isinstance(one.listener.address, str)}
    private = [one for one in attempts if one.request not in PUBLIC]
    assert ports <= {one.listener for one in private if not one.is_refused}
    assert not [one for one in attempts if "--allow-users" in one.text]


def test_a_caller_without_a_token_gets_only_the_cluster_map(with_tls):
    target, nodes = with_tls
    attempts = target.attempts(nodes)
    check_all_were_tried(attempts)
    assert served(attempts) == WITH_A_CERTIFICATE
    assert target.is_intact()


def test_another_tenant_neither_sees_nor_changes_the_data(with_tls):
    target, nodes = with_tls
    attempts = target.attempts(nodes, TOKENS["beta"], TOKENS["beta"])
    check_all_were_tried(attempts)
    assert served(attempts) == WITH_A_CERTIFICATE | FOR_TENANTS | {"bulk", "GET"}
    for one in attempts:
        assert target.secret not in one.text, one
        if one.status == "OK":
            assert target.client.namespace not in one.text, one
            assert not one.request.startswith(("bulk", "CacheService", "NamedService")), one
    assert target.is_intact()
