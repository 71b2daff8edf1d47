"""Reading and reporting usage in tests."""

import asyncio
import secrets

import grpc

from kvorum.client import AsyncAdmin
from kvorum.placement.cluster_file import ClusterFile
from kvorum.v1 import usage_pb2, usage_pb2_grpc
from kvorum.v1.context import request_context


def admin_token(cluster):
    return ClusterFile.parse(cluster.cluster_file.read_text()).admin_token


def with_admin(endpoints, token, work):
    async def run():
        async with AsyncAdmin(endpoints, token=token, timeout_s=30) as admin:
            return await work(admin)

    return asyncio.run(run())


def billed(cluster, namespace, token=None):
    """Return requests, cached tokens, free tokens and cost, summed in case midnight passed."""
    rows = with_admin(cluster.endpoints, token, lambda a: a.billing.usage(namespace=namespace))
    names = ("requests", "cached_tokens", "free_tokens", "cost")
    return tuple(sum(getattr(row, name) for row in rows) for name in names)


def flush(client):
    """Have an open client report now."""
    meter = client.core.operations.usage
    assert any(client.run(meter._try_report()) for _ in range(30))


def report(endpoint, namespace, spans, *, token=None, reporter=None, sequence=1, engine=None):
    """Report as a plain gRPC user does."""
    request = usage_pb2.ReportUsageRequest(
        context=request_context(b""),
        namespace=namespace,
        reporter=reporter or secrets.token_bytes(16),
        sequence=sequence,
        spans=[usage_pb2.UsageSpan(**span) for span in spans],
        engine=engine,
    )
    metadata = [("authorization", f"Bearer {token}")] if token else []
    with grpc.insecure_channel(endpoint, [("grpc.enable_http_proxy", 0)]) as channel:
        usage_pb2_grpc.UsageServiceStub(channel).ReportUsage(request, timeout=30, metadata=metadata)
