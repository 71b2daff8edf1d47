"""The control process loads no more than it needs: every node pays for it in memory."""

from __future__ import annotations

import subprocess
import sys


def test_the_control_process_speaks_of_blocks_without_numpy() -> None:
    """Goal: no import brings in the engine, `Client` or NumPy, which takes 20 MB alone."""
    code = (
        "import sys, kvorum.node.main, kvorum.node.server\n"
        "heavy = {'numpy', 'kvorum.client.client', 'kvorum.node.engine.engine'}\n"
        "print(*sorted(heavy & sys.modules.keys()))"
    )
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert ran.stdout.split() == []
