"""Turns the user's arguments of `vllm serve` into those of the doctor's engines."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final, Self

from kvorum.client.engines.shared.settings import ConnectorSettings
from kvorum.core.parsing.values import parse_token
from kvorum.system.vllm_plugin import OFFLOAD_REFUSAL
from kvorum.tools.connection import ConnectionOptions
from kvorum.tools.doctor.machine import Finding
from kvorum.tools.engine.server import CONNECTOR, Description, describe
from kvorum.tools.errors import UsageError
from kvorum.tools.inputs import read_file
from kvorum.tools.text import flag_of

_CLUSTER_OPTIONS: Final[Sequence[str]] = (
    "endpoints",
    "zone",
    "token_file",
    "tls_ca",
    "tls_cert",
    "tls_key",
)
_OFFLOAD_FLAG: Final = "--kv-offloading-size"
_PLUGIN: Final = "kvorum"
_REMOTE_ENGINES: Final = ("data_parallel_address", "data_parallel_rank")
_HOSTS_HINT: Final = (
    "run the doctor on every host with --nnodes, --node-rank and --master-addr, "
    "and with --headless on all but node rank 0"
)
_SHOWN: Final = re.compile(r".*(dtype|backend|quantization|mode|format|transport)")
"""Arguments and options whose text is safe to print. Numbers always are."""
_SECRET: Final = re.compile(r"key|token$|secret|password", re.IGNORECASE)
_SECRET_CHARS_MIN: Final = 4
_URL_CREDENTIALS: Final = re.compile(r"(?<=://)[^/\s]*@|(?<=\S)\?\S+=\S*")


@dataclass(frozen=True, slots=True)
class Installation:
    """A vLLM: the command that runs its Python, and how it understands the arguments."""

    python: Sequence[str]
    description: Description = field(repr=False)


@dataclass(frozen=True, slots=True)
class Setup:
    """What to run.

    Attributes:
        arguments: those of `vllm serve`.
        current: the vLLM beside this Kvorum, which loads.
        earlier: the vLLM that stores, if that is another one.
        options: the user's options of the connector, without those in `connection`.
        connection: the cluster.
        other_connectors: names of the user's connectors that are left out.
    """

    arguments: Sequence[str] = field(repr=False)
    current: Installation
    earlier: Installation | None
    options: Mapping[str, Any]
    connection: ConnectionOptions
    other_connectors: Sequence[str]

    @classmethod
    def read(
        cls,
        arguments: Sequence[str],
        earlier_python: Sequence[str],
        connection: ConnectionOptions,
        *,
        has_endpoint_flag: bool,
    ) -> Self:
        """Let vLLM parse the arguments. Their connector names the cluster, unless a flag does.

        Raises:
            CommandError: vLLM is missing, or the arguments cannot be used.
            InvalidArgumentError: an option of the connector is invalid.
        """
        if find_spec("vllm") is None:
            raise UsageError(
                f"vLLM is not installed for {sys.executable}",
                field="--vllm",
                hint="install Kvorum into vLLM's environment, and run its `kvorum`",
            )
        for word in ("vllm", "serve"):
            arguments = arguments[1:] if arguments and arguments[0] == word else arguments
        if not arguments:
            raise UsageError(
                "--vllm needs the arguments of `vllm serve`",
                field="--vllm",
                hint="kvorum doctor --vllm -- MODEL --tensor-parallel-size 2",
            )

        def inspect(python: Sequence[str]) -> Installation:
            return Installation(python, describe(python, arguments, os.environ))

        current = inspect([sys.executable])
        given = current.description.given
        connectors = dict(_connectors(given.get("kv_transfer_config") or {}))
        options = {
            name.replace("-", "_"): value
            for name, value in _options(connectors.pop(CONNECTOR, {})).items()
        }
        cluster = {name: options.pop(name) for name in _CLUSTER_OPTIONS if name in options}
        if not has_endpoint_flag:
            connection = _connection(ConnectorSettings.parse(cluster), connection)
        earlier = inspect(earlier_python) if earlier_python else None
        others = [*connectors, *([_OFFLOAD_FLAG] if "kv_offloading_size" in given else ())]
        setup = cls(arguments, current, earlier, options, connection, others)
        _check_placement(setup)
        return setup

    @property
    def hosts(self) -> int:
        """The number of hosts, each of which runs a doctor."""
        return int(self.current.description.given.get("nnodes", 1))

    @property
    def node_rank(self) -> int:
        """This host's number. The first one serves the requests."""
        return int(self.current.description.given.get("node_rank", 0))

    @property
    def ranks(self) -> int:
        """The workers of one data-parallel engine, on all hosts."""
        return self.count("tensor", "pipeline", "prefill_context")

    def installation(self, *, is_writer: bool) -> Installation:
        """Return the vLLM that stores, or the one that loads."""
        return self.earlier if is_writer and self.earlier else self.current

    @property
    def model(self) -> str:
        """The model's name, or the end of its path."""
        name = self.current.description.given.get("model", "its default model")
        return "/".join(str(name).split("/")[-2:])

    def count(self, *names: str) -> int:
        """Return the product of some parallel sizes, such as "tensor"."""
        product = 1
        for name in names:
            product *= self.current.description.given.get(f"{name}_parallel_size", 1)
        return product

    def cluster_options(self, directory: Path) -> dict[str, object]:
        """Return the connector's options for `connection`. The token goes into `directory`."""
        connection, token_file = self.connection, None
        if connection.token:
            token_file = directory / "token"
            token_file.write_text(connection.token)
        values = (",".join(connection.endpoints), connection.zone, token_file)
        files = (connection.tls_ca, connection.tls_cert, connection.tls_key)
        pairs = zip(_CLUSTER_OPTIONS, (*values, *files), strict=True)
        return {name: str(value) for name, value in pairs if value}

    @property
    def lacks_plugin(self) -> bool:
        """Whether `VLLM_PLUGINS` keeps the user's own command from finding the connector."""
        config = self.current.description.given.get("kv_transfer_config") or {}
        if dict(_connectors(config)).get(CONNECTOR, {}).get("kv_connector_module_path"):
            return False
        return _PLUGIN not in os.environ.get("VLLM_PLUGINS", _PLUGIN).split(",")

    def findings(self) -> Iterator[Finding]:
        """Describe the engine, without any text that could be a secret."""
        release, device, given, _ = self.current.description
        yield Finding("vLLM", "ok", f"{release} on {device}, with {self.model}")
        others = {name: value for name, value in given.items() if name != "model"}
        options = f"; connector: {_summary(self.options)}" if self.options else ""
        yield Finding("arguments", "ok", _summary(others) + options)
        if self.lacks_plugin:  # the doctor's own engines name the module, so they would start
            yield Finding(
                "plug-in",
                "warn",
                "VLLM_PLUGINS excludes Kvorum's plug-in, so vLLM needs kv_connector_module_path",
                f"add {_PLUGIN} to VLLM_PLUGINS",
            )
        if self.other_connectors:
            action = "none needed: another cache could serve the hits that must come from Kvorum"
            yield Finding(
                "connectors",
                "warn",
                f"the check runs without {', '.join(self.other_connectors)}",
                OFFLOAD_REFUSAL if _OFFLOAD_FLAG in self.other_connectors else action,
            )

    def redact(self, text: str) -> str:
        """Remove the secrets of the arguments and the environment from vLLM's messages."""
        secrets = [self.connection.token or ""]
        for name, value in (*self.current.description.given.items(), *os.environ.items()):
            if _SECRET.search(name):
                secrets += value if isinstance(value, list) else [value]
        for secret in sorted((one for one in secrets if isinstance(one, str)), key=len)[::-1]:
            if len(secret) >= _SECRET_CHARS_MIN:
                text = re.sub(rf"(?<!\w){re.escape(secret)}(?!\w)", "***", text)
        return _URL_CREDENTIALS.sub("", text)


def _check_placement(setup: Setup) -> None:
    """Refuse ranks on a host without a doctor, which writes their token and reads their metrics."""
    _, _, given, gpus = setup.current.description
    ranks = setup.ranks * setup.count("data")
    needs_other_hosts = setup.hosts > 1 or (gpus is not None and ranks > gpus)
    for name in ("distributed_executor_backend", "data_parallel_backend"):
        if given.get(name) == "ray" and needs_other_hosts:
            raise UsageError(
                "the check cannot reach workers that Ray starts on other hosts",
                field=flag_of(name),
                hint=f"leave out {flag_of(name)}, and {_HOSTS_HINT}",
            )
    refused: list[str] = [name for name in _REMOTE_ENGINES if name in given]
    if setup.hosts > 1 and setup.count("data") > 1:
        refused.append("data_parallel_size")
    if refused:
        flag = flag_of(refused[0])
        raise UsageError(
            f"{flag} is set, but the check supports data parallelism only on one host",
            field=flag,
            hint="leave out the --data-parallel flags, and set --nnodes to the hosts of one "
            "engine; if the model then does not fit, raise --tensor-parallel-size",
        )
    if not 0 <= setup.node_rank < setup.hosts:
        raise UsageError(
            f"--node-rank is {setup.node_rank}, but --nnodes is {setup.hosts}",
            field="--node-rank",
            hint=_HOSTS_HINT,
        )
    if ("headless" in given) != (setup.node_rank > 0):
        verb = "needs" if setup.node_rank else "cannot have"
        raise UsageError(
            f"node rank {setup.node_rank} {verb} --headless", field="--headless", hint=_HOSTS_HINT
        )


def _connectors(config: Mapping[str, Any]) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the name and config of each connector, also of those in a `MultiConnector`."""
    name = config.get("kv_connector")
    if name == "MultiConnector":
        for inner in _options(config).get("connectors", ()):
            yield from _connectors(inner)
    elif name:
        yield name, config


def _options(config: Mapping[str, Any]) -> Mapping[str, Any]:
    return config.get("kv_connector_extra_config") or {}


def _connection(settings: ConnectorSettings, default: ConnectionOptions) -> ConnectionOptions:
    """Return the cluster that the connector would use with these settings."""
    if settings.endpoints:  # the variables may have the credentials of another cluster
        unset: dict[str, Any] = dict.fromkeys(("token", "zone", "tls_ca", "tls_cert", "tls_key"))
        default = replace(default, endpoints=settings.endpoints, **unset)
    if settings.token_file:
        default = replace(default, token=parse_token(read_file(settings.token_file, "token_file")))
    if settings.tls_ca or settings.tls_cert or settings.tls_key:
        default = replace(
            default, tls_ca=settings.tls_ca, tls_cert=settings.tls_cert, tls_key=settings.tls_key
        )
    return replace(default, zone=settings.zone or default.zone)


def _summary(values: Mapping[str, object]) -> str:
    words = (
        f"{name}={value}" if isinstance(value, int | float) or _SHOWN.fullmatch(name) else name
        for name, value in sorted(values.items())
    )
    return ", ".join(words) or "none"
