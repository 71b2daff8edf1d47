"""Runs the shell blocks of the operations guide in one Bash process."""

import contextlib
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

from kvorum.tools.local.ports import free_ports

GUIDE = Path(__file__).parents[3] / "docs" / "guides" / "operations.md"
FIRST_PORT, PORTS = 7411, 10
_DONE = "step finished"


def sections():
    """Return the shell commands of each section that has any, by its title."""
    _, *parts = re.split(r"^## (.+)\n", GUIDE.read_text(), flags=re.MULTILINE)
    found = {
        title: "".join(re.findall(r"^```sh\n(.*?)^```", text, flags=re.MULTILINE | re.DOTALL))
        for title, text in zip(parts[::2], parts[1::2], strict=True)
    }
    return {title: commands for title, commands in found.items() if commands}


class Shell:
    """A Bash that exits at the first failing command. The guide's ports are mapped to free ones."""

    def __init__(self, directory):
        self.directory = directory
        self._offset = free_ports(PORTS)[0] - FIRST_PORT
        environment = {k: v for k, v in os.environ.items() if not k.startswith("KVORUM_")} | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "KVORUM_NODE_MEMORY": "64MiB",  # nine nodes share this machine
        }
        self._bash = subprocess.Popen(
            ["/bin/bash", "-e", "-o", "pipefail"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            cwd=directory,
            env=environment,
            text=True,
            process_group=0,
        )
        self.run("trap 'kill -KILL 0' EXIT")  # no node outlives the test process

    def address(self, port):
        return f"127.0.0.1:{port + self._offset}"

    def section(self, title):
        return self.run(sections()[title])

    def run(self, commands):
        """Run commands and return their output."""
        commands = re.sub(r"\b74[12]\d\b", lambda port: str(int(port[0]) + self._offset), commands)
        self._bash.stdin.write(f"{{\n{commands}\n}} </dev/null\necho\necho {_DONE}\n")
        self._bash.stdin.flush()
        lines = []
        while (line := self._bash.stdout.readline()) != f"{_DONE}\n":
            assert line, f"failed:\n{commands}\noutput:\n{''.join(lines)}\nlogs: {self.directory}"
            lines.append(line)
        return "".join(lines)

    def close(self):
        """Kill the shell and every node that it started."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._bash.pid, signal.SIGKILL)
        self._bash.communicate()
