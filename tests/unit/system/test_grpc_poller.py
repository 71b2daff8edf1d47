"""gRPC calls end although the event loop makes few iterations."""

import asyncio
import socket
import time

import grpc

from kvorum.system.channels import open_channel

CALLS = 600
"""More than twice the wake-ups that fit into the poller's socket."""
ITERATIONS_MAX = 200
"""Fewer than a blocked poller waits for."""


async def test_a_busy_loop_receives_the_results_of_a_burst_of_calls():
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{refusing.getsockname()[1]}"
        async with open_channel(address, None, [("grpc.enable_http_proxy", 0)]) as channel:
            calls = [channel.unary_unary("/test/Call")(b"") for _ in range(CALLS)]
            for _ in range(ITERATIONS_MAX):
                await asyncio.sleep(0)
                if (done := sum(call.done() for call in calls)) == CALLS:
                    break
                time.sleep(0.1)  # the loop's other work
            assert {await call.code() for call in calls} == {grpc.StatusCode.UNAVAILABLE}
            assert done == CALLS
