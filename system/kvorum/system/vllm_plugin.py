"""The entry point that lets vLLM find `KvorumConnector` without a module path.

vLLM runs it in each of its processes, also when it does not use Kvorum. So it is outside
`kvorum.client`, whose import sets a variable of gRPC and installs fork handlers.
"""

import contextlib


def register() -> None:
    """Register the connector's name. vLLM imports the connector only if its flag has that name."""
    # An exception would stop vLLM. The name may be taken, also by an earlier call, and another
    # release may have another registry; the flag with a module path does not depend on this.
    with contextlib.suppress(Exception):
        # Every process that configures, inspects or runs a model imports this module anyway.
        from vllm.distributed.kv_transfer.kv_connector.factory import (  # noqa: PLC0415
            KVConnectorFactory,
        )

        KVConnectorFactory.register_connector(
            "KvorumConnector", "kvorum.client.engines.vllm", "KvorumConnector"
        )
