"""The options that all connectors accept, and the client that they describe."""

from __future__ import annotations

import logging
import re
import threading
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final, Self

from kvorum import native
from kvorum.client.admin.api import AsyncAdmin
from kvorum.client.api.sync import Client
from kvorum.client.config import environment
from kvorum.client.config.policy import Locality, NamespacePolicy, Tier
from kvorum.client.config.settings import DEFAULT_SETTINGS, ClientSettings, Tls
from kvorum.client.monitoring.metrics import ClientMetrics
from kvorum.client.prompts.store import PromptStore
from kvorum.core import error_fields
from kvorum.core.config.codec_policy import ENGINE_FP8_HINT, CodecPolicy, codec_policy_of
from kvorum.core.config.settings import (
    INTEGER,
    KEYWORD,
    SIZE,
    TEXT,
    Declaration,
    Kind,
    check_fields,
    declaration,
    dotted_fields,
    load,
    require,
    setting,
    unknown_setting,
)
from kvorum.core.errors import InvalidArgumentError, KvorumError, shown
from kvorum.core.fingerprint import ELEMENT_TYPES, Fingerprint
from kvorum.core.parsing.values import parse_addresses, parse_host
from kvorum.core.validation import check_name

_LOG: Final = logging.getLogger(__name__)

# Only an option's text is checked here. The client checks the values when it uses them.
_ADDRESSES: Final = Kind("addresses", object, parse_addresses)
_HOST: Final = Kind("host", object, parse_host)
_NAME: Final = Kind("name", object, check_name)
_PATH: Final = Kind("path", object, lambda text, _: Path(text).expanduser())
_POLICY_FIELDS: Final = dotted_fields(NamespacePolicy)
_STRONG_SUFFIX: Final = "-strong"


def _policy_option(name: str) -> Any:  # noqa: ANN401  # a field, like `setting`
    """Declare an option as `NamespacePolicy` does. None means that it was not given."""
    declared = declaration(_POLICY_FIELDS[name])
    if declared.kind is TEXT:  # the policy checks the name, and also takes its enum
        declared = Declaration(KEYWORD._replace(type=object))
    return field(default=None, metadata={Declaration: declared})


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectorSettings:
    """Options of an engine connector.

    Attributes:
        endpoints: host:port of one or more nodes. None reads them, the zone, the token and the
            certificates from KVORUM_BUNDLE or the other client variables. Without those, it is the
            cluster on this machine.
        zone: the worker's zone, whose nodes are preferred.
        namespace: name of the namespace; None derives one from the model's fingerprint.
        weights_revision: text that identifies the weights, in place of their content. It is
            required where the connector cannot read them.
        tier: see `NamespacePolicy`, like the next seven. An existing namespace that contradicts
            one of them is an error.
        locality: see `NamespacePolicy`; None for "auto".
        prefer_latency: see `NamespacePolicy`.
        replicas: see `NamespacePolicy`.
        ttl_s: see `NamespacePolicy`.
        idle_ttl_s: see `NamespacePolicy`.
        adaptive_ttl: see `NamespacePolicy`.
        codec: see `NamespacePolicy`; not a lossy one.
        token_file: file with the tenant's token. There is no option for the token itself, because
            engines log their configuration.
        tls_ca: file with the CA certificates that signed the nodes' certificates; turns on TLS.
        tls_cert: file with the client certificate, for mutual TLS.
        tls_key: file with its private key.
        memory_bytes: limit on the KV that the connector buffers, per process.
        break_even: whether to skip fetches that are slower than recomputing.
        metrics_port: port on which to serve the client's Prometheus metrics; None for none.
        metrics_host: address on which to serve them.
        transfer_threads: concurrent loads, and concurrent stores, per process.
        transport: see `ClientSettings`.
        one_sided_transport: see `ClientSettings`.
        bulk_channels_per_node: see `ClientSettings`.
        host: see `ClientSettings`.
        element_type: see `ClientSettings`; empty for the type of the engine's KV cache.

    Raises:
        InvalidArgumentError: a value is out of range.
    """

    endpoints: tuple[str, ...] | None = setting(None, _ADDRESSES)
    zone: str | None = setting(None, _NAME)
    namespace: str | None = setting(None, _NAME)
    weights_revision: str | None = None
    tier: str | None = _policy_option("tier")
    locality: str | None = _policy_option("locality")
    prefer_latency: bool | None = _policy_option("prefer_latency")
    replicas: int | None = _policy_option("replicas")
    ttl_s: float | None = _policy_option("ttl_s")
    idle_ttl_s: float | None = _policy_option("idle_ttl_s")
    adaptive_ttl: bool | None = _policy_option("adaptive_ttl")
    codec: str | None = _policy_option("codec")
    token_file: Path | None = setting(None, _PATH)
    tls_ca: Path | None = setting(None, _PATH)
    tls_cert: Path | None = setting(None, _PATH)
    tls_key: Path | None = setting(None, _PATH)
    memory_bytes: int = setting(256 << 20, SIZE, 1 << 20)
    break_even: bool = True
    metrics_port: int | None = setting(None, INTEGER, 1, 65_535)
    metrics_host: str = setting("127.0.0.1", _HOST)
    transfer_threads: int = setting(3, INTEGER, 1, 64)
    transport: str = setting(DEFAULT_SETTINGS.transport, KEYWORD)
    one_sided_transport: str = setting(DEFAULT_SETTINGS.one_sided_transport, KEYWORD)
    bulk_channels_per_node: int = DEFAULT_SETTINGS.bulk_channels_per_node
    host: str | None = setting(None, _NAME)
    element_type: str = setting("", KEYWORD)

    def __post_init__(self) -> None:
        self._client_settings()
        self._policy()
        check_fields(self)
        if self._codec().is_lossy:
            raise InvalidArgumentError(
                f"codec {self._codec().value} is lossy", field="codec", hint=ENGINE_FP8_HINT
            )
        if self.tier == Tier.STRONG:
            why = "on the strong tier, which"
            require(self, "idle_ttl_s", not self.idle_ttl_s, f"0 {why} does not track reads")
            require(self, "replicas", not self.replicas, f"0 {why} uses every zone")
            is_on_members = self.locality != Locality.HOST
            require(self, "locality", is_on_members, f"auto or spread {why} only members hold")

    def _policy(self) -> NamespacePolicy:
        options = {name: getattr(self, name, None) for name in _POLICY_FIELDS}
        given: dict[str, Any] = {name: x for name, x in options.items() if x is not None}
        given.setdefault("locality", Locality.AUTO)
        if self.locality == Locality.WRITER and not self.replicas:
            given["replicas"] = 1
        return NamespacePolicy(**given)

    def _codec(self) -> CodecPolicy:
        return codec_policy_of(self._policy().codec, "codec")

    def may_use(self, namespace: str) -> bool:
        """Internal: return whether these options could select the namespace with this name."""
        if self.namespace:
            return namespace == self.namespace
        return namespace.endswith(_STRONG_SUFFIX) == (self.tier == Tier.STRONG)

    def _client_settings(self) -> ClientSettings:
        return ClientSettings(
            transport=self.transport,
            one_sided_transport=self.one_sided_transport,
            bulk_channels_per_node=self.bulk_channels_per_node,
            host=self.host or "",
            element_type=self.element_type,
        )

    def with_dtype(self, dtype: object) -> Self:
        """Internal: return the settings for a KV cache of this torch type, or type name."""
        name = str(dtype).removeprefix("torch.")
        element_type = name if name in ELEMENT_TYPES else "uint8"
        return (
            self if self.element_type or dtype is None else replace(self, element_type=element_type)
        )

    @classmethod
    def parse(cls, options: Mapping[str, object] | None, *, unused: Collection[str] = ()) -> Self:
        """Build settings from an engine's JSON or YAML options. Null or "" selects the default.

        Raises:
            InvalidArgumentError: an option is unknown or invalid, or it turns on one of those that
                this connector leaves `unused`.
        """
        known = dotted_fields(cls)
        given, revision = {}, None
        for key, value in (options or {}).items():
            name = str(key).replace("-", "_")
            if name not in known:
                raise unknown_setting(name, known, f"Kvorum option {shown(key)}", "options")
            if name == "weights_revision":  # part of the fingerprint, so it is not stripped
                revision = str(value or "") or None
            elif text := _text(value):
                given[name] = text
        settings = replace(load(cls, given), weights_revision=revision)
        for name in given.keys() & unused:
            if getattr(settings, name):
                message = f"Kvorum option {name} has no effect in this connector"
                raise InvalidArgumentError(message, field=name, hint="remove it")
        return settings

    def open_client(
        self, fingerprint: Fingerprint, part: int = 0, writer: str | None = None
    ) -> Client:
        """Return a client whose metrics are exported. The caller closes it.

        An unreachable cluster is only logged: the engine must start without its cache, and the
        client keeps connecting in the background.

        Raises:
            KvorumError: the options are invalid, the cluster rejects the token, or the namespace
                has another fingerprint or policy.
        """
        if self.tier == Tier.STRONG and fingerprint.layout == "opaque":
            limit = "raw on the strong tier, which does not compress an engine's blocks"
            require(self, "codec", self._codec() is CodecPolicy.RAW, limit)
        if self.element_type == "uint8":
            limit = "raw for KV of 8 bits, which nodes do not compress"
            require(self, "codec", self._codec() is CodecPolicy.RAW, limit)
        endpoints, zone = self.endpoints, self.zone
        if endpoints is None:
            zone = zone or environment.preferred_zone()
        addresses, token, tls = environment.complete(endpoints, self.token_file, self.tls())
        try:
            client = Client(
                addresses,
                namespace=self.namespace or derived_namespace(fingerprint, self.tier),
                fingerprint=fingerprint,
                zone=zone,
                token=token,
                tls=tls,
                policy=self._policy(),
                part=part,
                writer=writer,
                settings=self._client_settings(),
            )
        except OSError as error:
            raise environment.unreadable_file("token_file", error) from None
        _LOG.info("Kvorum's %s", data_path())
        try:
            process_metrics().track(client)
            if self.metrics_port is not None:
                _EXPORTER.serve(self.metrics_host, self.metrics_port)
            client.connect()
        except KvorumError as error:
            # Another user's cluster on this machine is no fault of the engine's settings.
            if not error.retryable and error.field != error_fields.ALLOW_USERS:
                client.close()
                raise
            _LOG.warning(
                "Kvorum is unreachable, continuing without it until it responds: %s", error
            )
        meta = client.core.operations.meta
        if meta and meta.strong and not meta.has_size_limit:
            message = "the strong tier will fill up: namespace=%s has no TTL or quota; see `%s`"
            _LOG.warning(message, client.namespace, "kvorum namespace update")
        return client

    def open_admin(self, timeout_s: float = 10.0) -> AsyncAdmin:
        """Internal: return an admin client for the same cluster. The caller closes it."""
        tls = self.tls()
        return AsyncAdmin(self.endpoints, token=self.token_file, tls=tls, timeout_s=timeout_s)

    def open_store(self) -> PromptStore:
        """Internal: return the prompt layer's store in the same cluster. The caller closes it."""
        return PromptStore(self.endpoints, zone=self.zone, token=self.token_file, tls=self.tls())

    def tls(self) -> Tls | None:
        """Read the certificates, if any; raises `InvalidArgumentError`."""
        if not (self.tls_ca or self.tls_cert or self.tls_key):
            return None
        try:
            tls = Tls.from_files(ca=self.tls_ca, cert=self.tls_cert, key=self.tls_key)
        except OSError as error:
            raise environment.unreadable_file("tls_ca, tls_cert or tls_key", error) from None
        if defect := tls.current().defect():
            raise InvalidArgumentError(f"invalid TLS files: {defect}", field="tls_ca")
        return tls


def derived_namespace(fingerprint: Fingerprint, tier: str | None = None) -> str:
    """Return the model's name and a digest, which differs between models that cannot share KV.

    A namespace cannot change its tier, so each tier has its own name.
    """
    name = re.sub(r"[^a-z0-9.]+", "-", fingerprint.model.lower())[-64:].strip("-.")
    suffix = _STRONG_SUFFIX if tier == Tier.STRONG else ""
    return f"{name or 'model'}-{fingerprint.digest().hex()[:16]}{suffix}"


def data_path() -> str:
    """Internal: say whether the C module is in use, for a log line."""
    state = "in use" if native.ENABLED else "not in use, so transfers are slower"
    return f"C module is {state} ({native.DESCRIPTION})"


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
