"""The control process's certificates: checked at startup, served to gRPC, and watched."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

import grpc

from kvorum.core.errors import InvalidArgumentError
from kvorum.core.parsing.values import split_address
from kvorum.node.config import NodeConfig
from kvorum.node.runtime import tls_checks
from kvorum.placement.topology import ClusterMap
from kvorum.system import periodic
from kvorum.system.tls_files import TlsMaterial

_LOG: Final = logging.getLogger(__name__)

POLL_S: Final = 2.0
"""Interval at which the files are read even if no connection is made."""
WARNING_S: Final = 30 * 86_400
"""Time before expiry from which warnings are logged; at most a fifth of the validity period."""
_WARNING_INTERVAL_S: Final = 3_600.0
_REISSUE: Final = "issue a new certificate, for example with `kvorum certs issue`"


class NodeCertificates:
    """The certificate, key and CA bundle of a node with TLS.

    Args:
        config: the node's settings.
        cluster_map: a map that contains the node.
        edge: whether it is an edge, which is only ever reached by its address.

    Attributes:
        files: the latest usable contents of the files.

    Raises:
        InvalidArgumentError: a file is unusable, the certificate has expired, or it lacks a name
            that the other members require.
    """

    def __init__(self, config: NodeConfig, cluster_map: ClusterMap, *, edge: bool = False) -> None:
        member = cluster_map.member(config.name)
        host, _ = split_address(member.address)
        names = (host,) if edge else (member.name, host)
        with setting_file_errors(config, "tls_cert", "tls_key", "tls_ca"):
            self.files = tls_checks.node_files(
                config.tls_cert, config.tls_key, config.tls_ca, names
            )
        self._material = material = self.files.loaded
        if defect := material.defect():
            raise InvalidArgumentError(
                f"unusable TLS files: {self.files}: {defect}", field="tls_cert"
            )
        self._validities = tls_checks.validities(material)
        self._warn_at_s = 0.0
        own = self._validities.get("certificate")
        if own is not None and own.not_after_s < time.time():
            message = f"{config.tls_cert}: the certificate expired at {_utc(own.not_after_s)}"
            raise InvalidArgumentError(message, field="tls_cert", hint=_REISSUE)
        # Raft connects by name and everything else by address. Without such peers, or with
        # different bundles on different nodes, the other problems may not matter.
        has_raft_peers = len(cluster_map.shard_members(member.shard)) > 1
        required = {member.name} if has_raft_peers and config.consensus == "embedded" else set()
        required |= {host} if len(cluster_map.members) > 1 else set()
        for key, problem in tls_checks.problems(material, names).items():
            if key in required:
                raise InvalidArgumentError(
                    f"{config.tls_cert}: {problem}",
                    field="tls_cert",
                    limit=f"subject alternative names {member.name} and {host}",
                    hint=_REISSUE,
                )
            _LOG.warning("peers may reject this node: %s: %s", config.tls_cert, problem)

    def expiry_s(self) -> dict[str, float]:
        """Return the Unix times at which the "certificate" in use and its "ca" expire."""
        return {kind: validity.not_after_s for kind, validity in self._validities.items()}

    def server_credentials(self) -> grpc.ServerCredentials:
        """Return credentials that require a client certificate and follow the files."""
        served = self.files.loaded

        def fetch() -> grpc.ServerCertificateConfiguration | None:
            """Called on a gRPC thread before each handshake; None keeps the configuration."""
            nonlocal served
            previous, served = served, self.files.current()
            return None if served is previous else _server_configuration(served)

        return grpc.dynamic_ssl_server_credentials(
            _server_configuration(served),
            fetch,  # type: ignore[arg-type]  # the stubs omit the documented None
            require_client_authentication=True,
        )

    def reload(self) -> None:
        """Read the files now and log the outcome, as for SIGHUP."""
        self._poll()
        expiry = " ".join(f"{kind}_expires={_utc(at)}" for kind, at in self.expiry_s().items())
        if self.files.refusal:
            _LOG.warning("TLS reload refused: %s: %s", expiry, self.files.refusal)
        else:
            _LOG.info("TLS files are current: %s", expiry)

    async def run(self) -> None:
        """Follow the files and warn before expiry, until cancelled."""
        while True:
            await asyncio.to_thread(self._poll)  # checking new files would stall Raft
            await periodic.tick(POLL_S)

    def _poll(self) -> None:
        material, now_s = self.files.current(), time.time()
        if material is not self._material:
            self._material, self._validities = material, tls_checks.validities(material)
            self._warn_at_s = 0.0
        if now_s < self._warn_at_s:
            return
        for kind, validity in self._validities.items():
            left_s = validity.not_after_s - now_s
            if left_s < min(WARNING_S, (validity.not_after_s - validity.not_before_s) / 5):
                self._warn_at_s = now_s + _WARNING_INTERVAL_S
                state = "expires soon" if left_s > 0 else "has expired"
                _LOG.warning("TLS %s %s: at=%s", kind, state, _utc(validity.not_after_s))


@contextmanager
def setting_file_errors(config: NodeConfig, *settings: str) -> Iterator[None]:
    """Convert a failure to read a file into an error that names which of `settings` it is."""
    try:
        yield
    except OSError as error:
        path = str(error.filename)
        named = [one for one in settings if (own := getattr(config, one)) and path.endswith(own)]
        raise InvalidArgumentError(
            f"cannot read {path}: {error.strerror}",
            field=(named or settings)[0],
            hint="check the path and its permissions",
        ) from error


def _server_configuration(material: TlsMaterial) -> grpc.ServerCertificateConfiguration:
    pair = (material.key or b"", material.cert or b"")
    return grpc.ssl_server_certificate_configuration([pair], material.ca)


def _utc(unix_s: float) -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(unix_s))
