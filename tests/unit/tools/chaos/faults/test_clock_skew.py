"""A child process sees a skewed wall clock while an offset is set."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path

import grpc

from kvorum.tools.chaos.faults.clock_skew import ClockOffset

PROGRAM = """
import sys, time
for line in sys.stdin:
    print(time.time(), time.time_ns() / 1e9, time.monotonic(), *sys.argv[1:], flush=True)
"""


def test_offset_skews_only_the_wall_clock_until_it_is_reset(tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(PROGRAM)
    clock = ClockOffset(tmp_path / "dial", create=True)
    runner = [sys.executable, "-m", "kvorum.tools.chaos.faults.clock_skew", str(clock.path)]
    command = [*runner, sys.executable, "-m", "program", "--flag"]
    with subprocess.Popen(
        command, env={**os.environ, "PYTHONPATH": ":".join([str(tmp_path), *sys.path])},
        stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1,
    ) as process:  # fmt: skip
        assert process.stdin is not None
        assert process.stdout is not None

        def skews() -> list[int]:
            assert process.stdin is not None
            assert process.stdout is not None
            process.stdin.write("\n")
            *readings, flag = process.stdout.readline().split()
            assert flag == "--flag"
            true = (time.time(), time.time(), time.monotonic())
            return [round((float(a) - b) / 100) for a, b in zip(readings, true, strict=True)]

        assert skews() == [0, 0, 0]
        assert clock.misread == 0
        clock.set_offset(3_600.0)
        assert skews() == [36, 36, 0]
        assert clock.misread == 2
        clock.set_offset(0.0)
        assert skews() == [0, 0, 0]
        process.stdin.close()


SERVER = """
import asyncio, sys, grpc

async def remaining(request, context):
    return str(context.time_remaining()).encode()

async def main():
    server, methods = grpc.aio.server(), {"Get": grpc.unary_unary_rpc_method_handler(remaining)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Time", methods)])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(port, flush=True)
    await asyncio.to_thread(sys.stdin.read)
    await server.stop(None)

asyncio.run(main())
"""


def test_incoming_grpc_calls_keep_their_deadline(tmp_path):
    (tmp_path / "server.py").write_text(SERVER)
    clock = ClockOffset(tmp_path / "dial", create=True)
    clock.set_offset(3_600.0)
    runner = [sys.executable, "-m", "kvorum.tools.chaos.faults.clock_skew", str(clock.path)]
    command, pipe = [*runner, sys.executable, "-m", "server"], subprocess.PIPE
    with (
        subprocess.Popen(command, cwd=tmp_path, stdin=pipe, stdout=pipe) as process,
        grpc.insecure_channel(f"127.0.0.1:{int(process.stdout.readline())}") as channel,
    ):
        assert float(channel.unary_unary("/Time/Get")(b"", timeout=600)) > 0
