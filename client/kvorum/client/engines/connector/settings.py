"""The options that all connectors accept, and the client that they describe."""

from __future__ import annotations

import logging
import re
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Final, Self

from kvorum.client import environment
from kvorum.client.metrics import ClientMetrics
from kvorum.client.settings import Tls
from kvorum.client.sync import Client
from kvorum.core.errors import (
    InvalidArgumentError,
    KvorumError,
    shown,
)
from kvorum.core.fingerprint import Fingerprint
from kvorum.core.parsing.values import parse_addresses, parse_boolean, parse_host, parse_size
from kvorum.core.validation import check_name

_LOG: Final = logging.getLogger(__name__)

_MEMORY_BYTES_MIN: Final = 1 << 20
_PORT_MAX: Final = 65_535


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectorSettings:
    """Options of an engine connector.

    Attributes:
        endpoints: host:port of one or more nodes. None reads KVORUM_ENDPOINTS, and the defaults of
            the zone, token and certificates from the other client variables.
        zone: the worker's zone, whose nodes are preferred.
        namespace: name of the namespace; None derives one from the model's fingerprint.
        token_file: file with the tenant's token. There is no option for the token itself, because
            engines log their configuration.
        tls_ca: file with the CA certificates that signed the nodes' certificates; turns on TLS.
        tls_cert: file with the client certificate, for mutual TLS.
        tls_key: file with its private key.
        memory_bytes: limit on the KV that the connector buffers, per process.
        break_even: whether to skip fetches that are slower than recomputing.
        metrics_port: port on which to serve the client's Prometheus metrics; None for none.
        metrics_host: address on which to serve them.

    Raises:
        InvalidArgumentError: a value is out of range.
    """

    endpoints: tuple[str, ...] | None = None
    zone: str | None = None
    namespace: str | None = None
    token_file: Path | None = None
    tls_ca: Path | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None
    memory_bytes: int = 256 << 20
    break_even: bool = True
    metrics_port: int | None = None
    metrics_host: str = "127.0.0.1"

    def __post_init__(self) -> None:
        if self.memory_bytes < _MEMORY_BYTES_MIN:
            raise InvalidArgumentError(
                f"memory_bytes is {self.memory_bytes}", field="memory_bytes", limit="at least 1MiB"
            )
        if self.metrics_port is not None and not 1 <= self.metrics_port <= _PORT_MAX:
            raise InvalidArgumentError(
                f"metrics_port is {self.metrics_port}", field="metrics_port", limit="1 to 65535"
            )

    @classmethod
    def parse(cls, options: Mapping[str, object] | None) -> Self:
        """Build settings from an engine's JSON or YAML options. Null or "" selects the default.

        Raises:
            InvalidArgumentError: an option is unknown or invalid.
        """
        values: dict[str, Any] = {}
        for key, value in (options or {}).items():
            name = "endpoints" if key == "endpoint" else str(key).replace("-", "_")
            if name not in _PARSERS:
                raise InvalidArgumentError(
                    f"unknown Kvorum option {shown(key)}",
                    field="options",
                    limit="one of " + ", ".join(one.name for one in fields(cls)),
                )
            if text := _text(value):
                values[name] = _PARSERS[name](text, name)
        return cls(**values)

    def open_client(
        self, fingerprint: Fingerprint, part: int = 0, writer: str | None = None
    ) -> Client:
        """Return a client whose metrics are exported. The caller closes it.

        An unreachable cluster is only logged: the engine must start without its cache, and the
        client keeps connecting in the background.

        Raises:
            KvorumError: the options are invalid, or the cluster rejects the token or fingerprint.
        """
        endpoints, zone = self.endpoints, self.zone
        if endpoints is None:
            zone = zone or environment.preferred_zone()
        addresses, token, tls = environment.complete(endpoints, self.token_file, self.tls())
        try:
            client = Client(
                addresses,
                namespace=self.namespace or derived_namespace(fingerprint),
                fingerprint=fingerprint,
                zone=zone,
                token=token,
                tls=tls,
                part=part,
                writer=writer,
            )
        except OSError as error:
            raise _unreadable("token_file", error) from None
        try:
            process_metrics().track(client)
            if self.metrics_port is not None:
                _EXPORTER.serve(self.metrics_host, self.metrics_port)
            client.connect()
        except KvorumError as error:
            if not error.retryable:
                client.close()
                raise
            _LOG.warning(
                "Kvorum is unreachable, continuing without it until it responds: %s", error
            )
        return client

    def tls(self) -> Tls | None:
        """Read the certificates, if any; raises `InvalidArgumentError`."""
        if not (self.tls_ca or self.tls_cert or self.tls_key):
            return None
        try:
            tls = Tls.from_files(ca=self.tls_ca, cert=self.tls_cert, key=self.tls_key)
        except OSError as error:
            raise _unreadable("tls_ca, tls_cert or tls_key", error) from None
        if defect := tls.current().defect():
            raise InvalidArgumentError(f"invalid TLS files: {defect}", field="tls_ca")
        return tls


def derived_namespace(fingerprint: Fingerprint) -> str:
    """Return the model's name and a digest, which differs between models that cannot share KV."""
    name = re.sub(r"[^a-z0-9.]+", "-", fingerprint.model.lower())[-64:].strip("-.")
    return f"{name or 'model'}-{fingerprint.digest().hex()[:16]}"


def process_metrics() -> ClientMetrics:
    """Return the metrics of all connectors in this process."""
    return _EXPORTER.metrics()


class _Exporter:
    """The process's metrics and their HTTP server, both created on first use."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._metrics: ClientMetrics | None = None
        self._is_serving = False

    def metrics(self) -> ClientMetrics:
        from prometheus_client import CollectorRegistry  # noqa: PLC0415  # 3 MB

        with self._lock:
            if self._metrics is None:
                # Not the default registry, where the application may have its own `ClientMetrics`.
                self._registry = CollectorRegistry()
                self._metrics = ClientMetrics(self._registry)
            return self._metrics

    def serve(self, host: str, port: int) -> None:
        from prometheus_client import start_http_server  # noqa: PLC0415  # 3 MB

        with self._lock:
            if self._is_serving:
                return
            try:
                start_http_server(port, host, self._registry)
            except OSError as error:
                _LOG.warning("cannot serve Kvorum metrics: host=%s port=%d: %s", host, port, error)
            else:
                self._is_serving = True


_EXPORTER: Final = _Exporter()


def _text(value: object) -> str:
    if isinstance(value, list | tuple):
        return ",".join(map(str, value))
    return "" if value is None else str(value).strip()


def _parse_path(text: str, _field: str) -> Path:
    return Path(text).expanduser()


def _parse_port(text: str, field: str) -> int:
    if not re.fullmatch(r"[0-9]{1,5}", text):
        raise InvalidArgumentError(f"invalid port {shown(text)}", field=field, limit="1 to 65535")
    return int(text)


def _unreadable(field: str, error: OSError) -> InvalidArgumentError:
    # Without the path, in case the option holds the secret itself.
    return InvalidArgumentError(
        f"cannot read the file in {field}: {error.strerror}",
        field=field,
        limit="the path of a file",
    )


_PARSERS: Final[Mapping[str, Callable[[str, str], object]]] = {
    "endpoints": parse_addresses,
    "zone": check_name,
    "namespace": check_name,
    "token_file": _parse_path,
    "tls_ca": _parse_path,
    "tls_cert": _parse_path,
    "tls_key": _parse_path,
    "memory_bytes": parse_size,
    "break_even": parse_boolean,
    "metrics_port": _parse_port,
    "metrics_host": parse_host,
}
