"""The controller's decisions in the situations that matter, with default settings.

Method: `settings` replaces the controller, `restart` resumes a new one from the JSON state, and
`see` repeats an observation every 15 s for `seconds`, until the first action. It prints each
decision that differs from the one before. `pytest tests/scenarios --rewrite` regenerates the files.
"""

import json
from pathlib import Path

import pytest

from kvorum.autoscaler.control.controller import Controller
from kvorum.autoscaler.control.settings import ControlSettings
from kvorum.autoscaler.model import Observation
from tests.scenarios.script import Command, replay

SCRIPTS = sorted(Path(__file__).parent.glob("*.txt"))


class Player:
    def __init__(self) -> None:
        self.settings = ControlSettings()
        self.controller = Controller(self.settings)
        self.time_s = 0

    def run(self, command: Command) -> list[str]:
        options = {name: json.loads(value) for name, value in command.options.items()}
        match command.name:
            case "see":
                return self.see(options.pop("seconds", 15), options)
            case "settings":
                self.settings = ControlSettings(**options)
                self.controller = Controller(self.settings)
            case "restart":
                state = json.dumps(self.controller.state())
                self.controller = Controller(self.settings)
                self.controller.restore(json.loads(state))
            case "jump":
                self.time_s += options["seconds"]
            case _:
                raise ValueError(command.name)
        return []

    def see(self, seconds: int, values: dict) -> list[str]:
        lines, last = [], None
        for _ in range(seconds // 15):
            self.time_s += 15
            one = self.controller.step(Observation(time_s=self.time_s, **values))
            wanted = (
                f"level={one.level} shards={one.shards} edges={one.edges} offload={one.offload}"
            )
            if wanted != last:
                lines.append(f"{self.time_s} s {wanted} {one.action}: {one.reason}")
            last = wanted
            if one.action != "hold":
                break
        return lines


@pytest.mark.parametrize("script", SCRIPTS, ids=lambda script: script.stem)
def test_controller_scenario_matches_its_recorded_output(
    script: Path, request: pytest.FixtureRequest
) -> None:
    text = script.read_text()
    played = replay(text, Player().run)
    if request.config.getoption("--rewrite", default=False):
        script.write_text(played)
    else:
        assert played == text
