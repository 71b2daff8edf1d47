"""Creates the Secrets of a `KvorumCluster`, renews its certificates, and connects with them.

The chart does not render these Secrets: without `lookup`, which GitOps tools lack, it would
generate new ones for every upgrade.

The first tenant's token is kept with the cluster file, and copied to the client Secret. A cluster
of an earlier release has none until an operator adds it, because other teams may mount that Secret.
"""

from __future__ import annotations

import logging
import secrets
import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import Final

from cryptography import x509

from kvorum.autoscaler.kubernetes.api import Kubernetes
from kvorum.autoscaler.kubernetes.objects import Cluster, Versioned
from kvorum.client import AsyncAdmin, Tls
from kvorum.client.config.environment import MOUNTED_TOKEN
from kvorum.core.errors import InvalidArgumentError
from kvorum.core.keys import SECRET_BYTES
from kvorum.placement.cluster_file import DEFAULT_TENANT, ClusterFile
from kvorum.placement.credentials import initial_host_token, token_digest
from kvorum.placement.edges import EDGES_MAX
from kvorum.placement.slots import SlotMap
from kvorum.placement.tenancy import Tenant
from kvorum.placement.topology import ClusterMap, Member

_LOG: Final = logging.getLogger(__name__)

_RENEW_AT: Final = 2 / 3
_CHECK_S: Final = 30.0
_CALL_S: Final = 5.0
_CLUSTER_FILE: Final = "cluster.toml"


class ClusterCredentials:
    """Maintains the Secrets. Call `aclose` at the end."""

    def __init__(
        self,
        api: Kubernetes,
        new_ca: Callable[[str], dict[str, bytes]],
        issue: Callable[[bytes, bytes, Sequence[str]], dict[str, bytes]],
    ) -> None:
        self._api = api
        self._new_ca = new_ca
        self._issue = issue
        self._admin: AsyncAdmin | None = None
        self._in_use: tuple[str, Tls] | None = None
        self._generation = 0
        self._check_at_s = 0.0

    async def connect(self, cluster: Cluster) -> AsyncAdmin:
        """Return an admin client. The Secrets are checked every 30 s, and when the spec changes.

        Raises:
            KvorumError: the API failed, or a Secret is malformed or was deleted.
        """
        is_due = (
            time.monotonic() >= self._check_at_s or cluster.metadata.generation != self._generation
        )
        if self._admin is not None and not is_due:
            return self._admin
        file, for_clients = await self._cluster_secret(cluster)
        token = file.admin_token
        # For hosts and edges. An operator replaces it in a rotation.
        await self._ensure(cluster, "host", lambda: {"token": initial_host_token(file).encode()})
        await self._ensure(cluster, "metrics", lambda: {"token": _new_token().encode()})
        if cluster.spec.tls.generate:
            await self._issue_certificates(cluster, for_clients)
        tls = await self._client_tls(cluster.spec.tls.client_secret, for_clients)
        if self._admin is None or (token, tls) != self._in_use:
            await self.aclose()
            endpoints = [cluster.address(zone, 0) for zone in cluster.spec.zones]
            self._admin = AsyncAdmin(endpoints, token=token, tls=tls, timeout_s=_CALL_S)
            self._in_use = token, tls
        self._generation = cluster.metadata.generation
        self._check_at_s = time.monotonic() + _CHECK_S
        return self._admin

    async def aclose(self) -> None:
        """Close the admin client."""
        admin, self._admin = self._admin, None
        if admin is not None:
            await admin.close()

    async def _ensure(
        self, cluster: Cluster, suffix: str, create: Callable[[], dict[str, bytes]]
    ) -> dict[str, bytes]:
        name = f"{cluster.metadata.name}-{suffix}"
        secret = await self._api.secret(name)
        if secret is None:
            secret = Versioned(create(), "")
            await self._api.put_secret(cluster.metadata.name, name, secret)
            _LOG.info("created a Secret: name=%s", name)
        return secret.data

    async def _cluster_secret(self, cluster: Cluster) -> tuple[ClusterFile, dict[str, bytes]]:
        """Return the cluster file, and what the client Secret needs besides a certificate."""
        name = f"{cluster.metadata.name}-cluster"

        def create() -> dict[str, bytes]:
            if cluster.status.shards:  # the nodes would reject a new one at their next start
                raise _deleted(name, "restore it, for example from a running cache pod")
            token = _new_token()
            text = _new_cluster_file(cluster, token).render()
            return {_CLUSTER_FILE: text.encode(), MOUNTED_TOKEN: token.encode()}

        data = await self._ensure(cluster, "cluster", create)
        (text,) = _values(name, data, _CLUSTER_FILE)
        for_clients = {MOUNTED_TOKEN: data[MOUNTED_TOKEN]} if data.get(MOUNTED_TOKEN) else {}
        return ClusterFile.parse(text.decode(errors="replace")), for_clients

    async def _issue_certificates(self, cluster: Cluster, for_clients: dict[str, bytes]) -> None:
        name, spec = cluster.metadata.name, cluster.spec
        members = [cluster.member(zone, n) for zone in spec.zones for n in range(spec.max_shards)]
        services = spec.domain.partition(".")[2]
        pods = services.replace(".svc.", ".pod.", 1)  # the addresses of host nodes
        domains = [f"*.{spec.domain}", f"{name}-resp.{services}"]
        # A wildcard would also match the members' addresses.
        edges = [f"{name}-edge-{n}.{spec.domain}" for n in range(EDGES_MAX)]
        wanted = {
            f"{name}-node-tls": [*members, *domains],
            f"{name}-host-tls": [*edges, f"*.{pods}"],
            spec.tls.client_secret: [],
        }
        found = {secret: await self._api.secret(secret) for secret in wanted}

        def create() -> dict[str, bytes]:
            if any(found.values()):  # a new CA would cut off every running node and worker
                raise _deleted(f"{name}-ca", f"restore it, or delete {' and '.join(wanted)} too")
            return self._new_ca(name)

        authority = await self._ensure(cluster, "ca", create)
        ca, key = _values(f"{name}-ca", authority, "ca.crt", "ca.key")
        for secret, hosts in wanted.items():
            old = found[secret] or Versioned({}, "")
            if old.data.get("ca.crt") != ca or not _is_current(old.data.get("tls.crt"), hosts):
                # A waiting worker starts as soon as the Secret exists, so it must be complete.
                added = for_clients if secret == spec.tls.client_secret else {}
                issued = old._replace(data=old.data | added | self._issue(ca, key, hosts))
                await self._api.put_secret(name, secret, issued)
                _LOG.info("issued a certificate: secret=%s", secret)

    async def _client_tls(self, name: str, for_clients: dict[str, bytes]) -> Tls:
        """Bring the client Secret's token up to date, and return its certificate."""
        secret = await self._api.secret(name)
        if secret is None:
            raise InvalidArgumentError(f"the Secret {name} does not exist")
        for entry, value in for_clients.items() - secret.data.items():
            await self._api.set_secret_key(name, entry, value)
            _LOG.info("updated the tenant's token: secret=%s", name)
        ca, cert, key = _values(name, secret.data, "ca.crt", "tls.crt", "tls.key")
        return Tls(ca=ca, cert=cert, key=key)


def _deleted(name: str, hint: str) -> InvalidArgumentError:
    return InvalidArgumentError(f"the Secret {name} was deleted", hint=hint)


def _values(name: str, data: dict[str, bytes], *keys: str) -> list[bytes]:
    if missing := [key for key in keys if not data.get(key)]:
        raise InvalidArgumentError(f"the Secret {name} lacks {', '.join(missing)}")
    return [data[key] for key in keys]


def _new_token() -> str:
    return secrets.token_hex(SECRET_BYTES)


def _new_cluster_file(cluster: Cluster, tenant_token: str) -> ClusterFile:
    """Describe shard 0. All other shards join, so the file never changes."""
    members = tuple(
        Member(cluster.member(zone, 0), zone, 0, cluster.address(zone, 0))
        for zone in cluster.spec.zones
    )
    cluster_map = ClusterMap(cluster.metadata.name, 1, members, SlotMap.even(1))
    key_secret = secrets.token_bytes(SECRET_BYTES)
    tenants = (Tenant(DEFAULT_TENANT, token_digest(tenant_token)),)
    return ClusterFile(cluster_map, key_secret, _new_token(), _new_token(), tenants)


def _is_current(pem: bytes | None, hosts: Sequence[str]) -> bool:
    try:
        certificate = x509.load_pem_x509_certificate(pem or b"")
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except (ValueError, x509.ExtensionNotFound):
        return False
    start, end = certificate.not_valid_before_utc, certificate.not_valid_after_utc
    is_fresh = datetime.now(UTC) < start + (end - start) * _RENEW_AT
    return is_fresh and set(hosts) <= set(names.get_values_for_type(x509.DNSName))
