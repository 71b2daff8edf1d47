"""The control process avoids heavy imports, which would cost memory on every node."""

from __future__ import annotations

import subprocess
import sys

import pytest


@pytest.mark.slow
@pytest.mark.smoke
def test_control_process_does_not_import_numpy_the_engine_or_the_client() -> None:
    """Goal: no import brings in the engine, `Client` or NumPy, which takes 20 MB alone."""
    code = (
        "import sys, kvorum.node.main, kvorum.node.member.server\n"
        "heavy = {'numpy', 'kvorum.client.api.client', 'kvorum.node.engine.engine'}\n"
        "print(*sorted(heavy & sys.modules.keys()))"
    )
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert ran.stdout.split() == []
