"""The client's public API has the types that `client_api.py` asserts."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.timeout(300)
def test_the_public_api_type_checks() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "mypy", "tests/typing/client_api.py"],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
