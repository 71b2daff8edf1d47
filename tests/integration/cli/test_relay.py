"""A caller with its own network reaches a single host through the engines' directory."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("ip"), reason="needs root and ip"),
]

SCRIPT = """
ip link set lo up
mount -t tmpfs tmpfs /run
mkdir /run/kvorum /run/kvorum-engine
kvorum up --state-dir state --memory 64MiB --drain 0 >up.log 2>&1 &
trap "kill $!; wait" EXIT
until grep -q ^ready up.log; do kill -0 $!; sleep 0.1; done
unshare --net --mount sh -ec '
  ip link set lo up
  mount --bind -o ro /run/kvorum-engine /run/kvorum
  kvorum doctor
  head -c 5000000 /dev/urandom >file; kvorum put file; kvorum get file -o - | cmp - file
  setpriv --reuid 65534 curl --http2-prior-knowledge -sS --unix-socket /run/kvorum/port7411.sock \\
    http://localhost/ 2>&1 || true
'
"""


def test_a_container_gets_shared_memory_and_a_stranger_nothing(tmp_path):
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    done = subprocess.run(
        [shutil.which("unshare"), "--net", "--mount", "bash", "-ec", SCRIPT],
        cwd=tmp_path,
        env=os.environ | {"PATH": path},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "ok   shared memory: with host node host-0" in done.stdout
    assert "not the user nobody" in (tmp_path / "state/node.log").read_text()
