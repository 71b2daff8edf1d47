"""The tutorial's commands print what it shows. Only its ports are replaced, by free ones."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from kvorum.tools.local.ports import free_ports
from tests.engines.environments import ROOT, engine_environment
from tests.integration.support.settling import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

PAGE = (ROOT / "docs/guides/tutorial.md").read_text()
FUNCTIONS = "".join(re.findall(r"(?ms)^(?:serve|ask)\(\) \{.*?\}\n", PAGE))
MISS, HIT = re.findall(r"(?s)\$ ask\n(.*?)```", PAGE)


class Terminals:
    def __init__(self):
        self._first_port, *_, self._http_port = free_ports(4)

    def _bash(self, command):
        script = FUNCTIONS + command
        script = re.sub(r"\b741(\d)\b", lambda m: str(self._first_port + int(m[1]) - 1), script)
        script = script.replace(":8000/", f":{self._http_port}/")
        script = script.replace(" --host ", f" --port {self._http_port} --host ")
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        variables = engine_environment() | {"PATH": path, "VLLM_ENABLE_V1_MULTIPROCESSING": "1"}
        return {"args": ["/bin/bash", "-c", script], "env": variables, "text": True}

    def run(self, command):
        return subprocess.check_output(**self._bash(command))

    @contextlib.contextmanager
    def running(self, command, until, log):
        """Start a command, wait for a text in its output, and end it with Ctrl-C."""
        with log.open("w") as output:
            process = subprocess.Popen(
                **self._bash(command), stdout=output, stderr=output, process_group=0
            )
        try:
            eventually(
                lambda: process.poll() is not None or until in log.read_text(),
                deadline_s=600,
                poll_s=0.5,
            )
            assert until in log.read_text()
            yield log.read_text()
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGINT)
            process.wait()


def test_a_prompt_hits_on_the_second_host_and_survives_the_first(tmp_path):
    terminals = Terminals()

    def serve(host):
        ready = "Application startup complete"
        return terminals.running(f"serve {host}", ready, tmp_path / "vllm.log")

    def host_row(name):
        status = terminals.run("kvorum status --endpoints 127.0.0.1:7412")
        return re.search(rf"(?m)^{name} .*", status)[0]

    up = "KVORUM_NODE_AUTO_HOST_LEASE_S=1h kvorum up --hosts 2 --port 7411"
    with terminals.running(up, "Ctrl-C stops", tmp_path / "up.log") as output:
        with serve("host-0"):
            empty = host_row("host-0")
            assert terminals.run("ask") == MISS
            eventually(lambda: host_row("host-0") != empty)
        with serve("host-1"):
            assert terminals.run("ask") == HIT
        for name in ("kvorum-a-0", "host-0"):
            os.kill(int(re.search(rf"{name} .* pid (\d+)", output)[1]), signal.SIGKILL)
        with serve("host-1"):
            assert terminals.run("ask") == HIT
