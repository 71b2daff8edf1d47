"""An in-memory `Kubernetes`. `make test-k8s` runs the same code against a real API server."""

import itertools

import msgspec

from kvorum.autoscaler.kubernetes.api import ConflictError
from kvorum.autoscaler.kubernetes.objects import Cluster, Lease, Pod, StatefulSet, Versioned
from kvorum.core.errors import UnavailableError


def pod(zone, shard, revision="v1", **flags):
    state = {"is_started": True, "is_ready": True, "is_terminating": False, "created_s": 0} | flags
    return Pod(f"kvorum-{zone}-{shard}", zone, shard, revision, **state)


class FakeKubernetes:
    def __init__(self, zones="abc", replicas=1, **spec):
        self._versions = map(str, itertools.count(1))
        self.resource = {
            "metadata": {"name": "kvorum", "uid": "u", "generation": 1, "resourceVersion": "0"},
            "spec": {
                "shards": 1,
                "maxShards": 4,
                "zones": list(zones),
                "domain": "kvorum-nodes.cache.svc.cluster.local",
                "maxUnavailable": 8,
                "tls": {"generate": True, "clientSecret": "kvorum-client"},
                **spec,
            },
        }
        self.sets = {f"kvorum-{zone}": StatefulSet(replicas, "v1") for zone in zones}
        self.running = [pod(zone, shard) for zone in zones for shard in range(replicas)]
        self.secrets, self.events, self.deleted = {}, [], []
        self.held = Lease("", "")
        self.allows_eviction = True

    @property
    def current(self):
        return msgspec.convert(self.resource, Cluster)

    def edit(self, **spec):
        self.resource["spec"] |= spec
        self.resource["metadata"]["generation"] += bool(spec)
        self.resource["metadata"]["resourceVersion"] = next(self._versions)

    def _check(self, version, expected):
        if version != expected:
            raise ConflictError("the object has been modified")

    async def cluster(self, _name):
        return self.current

    async def patch_cluster(self, cluster, patch):
        self._check(cluster.metadata.resource_version, self.current.metadata.resource_version)
        self.resource["metadata"] |= patch.get("metadata", {})
        self.edit(**patch["spec"])
        return self.current

    async def set_status(self, cluster, status):
        await self.patch_cluster(cluster, {"spec": {}})
        self.resource["status"] = msgspec.to_builtins(status)
        return self.current

    async def scale_cluster(self, _name, shards):
        self.edit(shards=shards)

    async def stateful_set(self, name):
        return self.sets[name]

    async def scale_stateful_set(self, name, replicas):
        self.sets[name] = self.sets[name]._replace(replicas=replicas)

    async def pods(self, _labels):
        return [p for p in self.running if p.shard < self.sets[f"kvorum-{p.zone}"].replicas]

    async def delete_pod(self, name):
        self.deleted.append(name)

    async def evict_pod(self, name):
        if not self.allows_eviction:
            raise UnavailableError(
                "Cannot evict pod as it would violate the pod's disruption budget"
            )
        self.deleted.append(name)

    async def secret(self, name):
        return self.secrets.get(name)

    async def put_secret(self, _cluster, name, secret):
        self._check(secret.version, self.secrets.get(name, Versioned({}, "")).version)
        self.secrets[name] = secret._replace(version=next(self._versions))

    async def set_secret_key(self, name, key, value):
        self.secrets[name] = Versioned(self.secrets[name].data | {key: value}, next(self._versions))

    async def lease(self, _name):
        return self.held

    async def put_lease(self, _cluster, _name, lease, _duration_s):
        self._check(lease.version, self.held.version)
        self.held = lease._replace(version=next(self._versions))
        return self.held.version

    async def add_event(self, _cluster, *event):
        self.events.append(event)
