"""The entry point that lets vLLM find `KvorumConnector` without a module path.

It also stops an engine whose other flags would remove the connector, which is then never imported.
vLLM runs it in each of its processes, also when it does not use Kvorum. So it is outside
`kvorum.client`, whose import sets a variable of gRPC and installs fork handlers.
"""

import contextlib
import functools
import sys
from collections.abc import Callable
from typing import Any, Final

OFFLOAD_REFUSAL: Final = (
    "vLLM replaces Kvorum's connector with its own if --kv-offloading-size is given: remove that "
    "flag to use Kvorum, or --kv-transfer-config to use vLLM's offload"
)
_CONNECTOR: Final = "KvorumConnector"


def register() -> None:
    """Register the connector's name. vLLM imports the connector only if its flag has that name."""
    # An exception would stop vLLM. The name may be taken, also by an earlier call, and another
    # release may have another registry; the flag with a module path does not depend on this.
    with contextlib.suppress(Exception):
        # Every process that configures, inspects or runs a model imports this module anyway.
        from vllm.distributed.kv_transfer.kv_connector.factory import (  # noqa: PLC0415
            KVConnectorFactory,
        )

        KVConnectorFactory.register_connector(_CONNECTOR, "kvorum.client.engines.vllm", _CONNECTOR)
    with contextlib.suppress(KeyError, AttributeError):
        config = sys.modules["vllm.config"].VllmConfig
        config.__post_init__ = _keeping_connector(config.__post_init__)


def _keeping_connector(complete: Callable[..., None]) -> Callable[..., None]:
    """Wrap the method in which vLLM derives its configuration from the flags."""

    @functools.wraps(complete)
    def complete_and_check(config: Any, *args: object, **kwargs: object) -> None:  # noqa: ANN401  # vLLM is untyped here
        was_named = _names_kvorum(config)
        if was_named and getattr(config.cache_config, "kv_offloading_size", None) is not None:
            raise ValueError(OFFLOAD_REFUSAL)
        complete(config, *args, **kwargs)
        if was_named and not _names_kvorum(config):
            raise ValueError("another flag has made vLLM drop Kvorum's connector: remove one")

    return complete_and_check


def _names_kvorum(config: object) -> bool:
    """Return whether the connector is Kvorum's, or has it among its children at any depth."""
    transfer = getattr(config, "kv_transfer_config", None)
    name = getattr(transfer, "kv_connector", None)
    if name == "MultiConnector":
        return repr(_CONNECTOR) in repr(getattr(transfer, "kv_connector_extra_config", None))
    return name == _CONNECTOR
