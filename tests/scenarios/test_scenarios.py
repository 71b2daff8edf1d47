"""Engine behaviour as scenario scripts with their full expected output.

Goal: the engine's replies and effects in important situations are readable and change only on
purpose. Method: every `*.txt` here is replayed command by command, and its output must equal the
file. `pytest tests/scenarios --rewrite` regenerates the files.
"""

from pathlib import Path

import pytest

from tests.scenarios.commands import Commands
from tests.scenarios.script import replay

SCRIPTS = sorted(Path(__file__).parent.glob("*.txt"))


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.stem)
def test_engine_scenario_matches_its_recorded_output(
    script: Path, request: pytest.FixtureRequest
) -> None:
    text = script.read_text()
    played = replay(text, Commands().run)
    if request.config.getoption("--rewrite", default=False):
        script.write_text(played)
    else:
        assert played == text
    assert "BYTES WRONG" not in played


def test_scenario_files_are_found() -> None:
    assert len(SCRIPTS) >= 12
