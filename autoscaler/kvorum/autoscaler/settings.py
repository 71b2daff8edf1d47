"""The autoscaler's settings, and how they are read from a file, the environment and flags."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, field, is_dataclass
from typing import Any, Final, get_type_hints

from kvorum.autoscaler.actuators.aws import STEP_INSTANCES, AwsSettings
from kvorum.autoscaler.actuators.kubernetes import KubernetesSettings
from kvorum.autoscaler.control.settings import ControlSettings
from kvorum.autoscaler.cost import CostSettings
from kvorum.autoscaler.forecast.forecaster import ForecastSettings
from kvorum.autoscaler.schedule import EvictionSchedule
from kvorum.autoscaler.signals.settings import SignalSettings
from kvorum.core.config.settings import (
    DURATION,
    check_fields,
    choice,
    dotted_fields,
    load,
    require,
    setting,
    unknown_setting,
)
from kvorum.core.errors import InvalidArgumentError, shown
from kvorum.core.parsing.documents import parse_toml

ENVIRONMENT_PREFIX: Final = "KVORUM_AUTOSCALER_"
ACTUATORS: Final = ("dry-run", "local", "aws", "kubernetes")
_ACTUATOR_DEFAULTS: Final[Mapping[str, Mapping[str, int]]] = {
    "aws": {"control.step_shards": STEP_INSTANCES},
    "local": {"control.shards_max": 5, "control.edges_max": 3},  # all on one machine
}


@dataclass(frozen=True, slots=True, kw_only=True)
class AutoscalerSettings:
    """Settings of `kvorum autoscale`.

    Attributes:
        actuator: what starts and stops nodes: "local", "aws", "kubernetes", or "dry-run" to only
            report. "aws" changes the default of `control.step_shards` to 2, and "local" those of
            `control.shards_max` and `control.edges_max` to 5 and 3.
        interval_s: time between control steps.
        lease_s: time after which a standby replaces an autoscaler that has failed.
        wait_max_s: time after which new nodes that are not ready are replaced, and drained nodes
            that do not report that they are empty are retired from a healthy cluster anyway.
        local_dir: the directory of the local actuator, which `kvorum up --autoscale` sets.
        signals: the rated capacity of a node.
        control: the controller.
        forecast: the forecast.
        cost: the cost model.
        schedule: the eviction schedule.
        aws: the AWS actuator.
        kubernetes: the Kubernetes actuator.
    """

    actuator: str = choice("dry-run", ACTUATORS)
    interval_s: float = setting(15.0, DURATION, 0.1)
    lease_s: float = setting(15.0, DURATION, 1, 3_600)
    wait_max_s: float = setting(900.0, DURATION, high=86_400)
    local_dir: str = ""
    signals: SignalSettings = field(default_factory=SignalSettings)
    control: ControlSettings = field(default_factory=ControlSettings)
    forecast: ForecastSettings = field(default_factory=ForecastSettings)
    cost: CostSettings = field(default_factory=CostSettings)
    schedule: EvictionSchedule = field(default_factory=EvictionSchedule)
    aws: AwsSettings = field(default_factory=AwsSettings)
    kubernetes: KubernetesSettings = field(default_factory=KubernetesSettings)

    def __post_init__(self) -> None:
        check_fields(self)
        longest_s = min(self.control.gap_max_s, self.signals.stale_s / 2)
        limit = f"at most control.gap_max_s and half of signals.stale_s, so {longest_s}"
        require(self, "interval_s", self.interval_s <= longest_s, limit)
        require(self, "wait_max_s", self.wait_max_s >= self.interval_s, "at least interval_s")
        required = {
            "local": ("local_dir", self.local_dir),
            "aws": ("aws.groups", self.aws.groups),
            "kubernetes": ("kubernetes.cluster", self.kubernetes.cluster),
        }
        name, value = required.get(self.actuator, ("", ""))
        if name and not value:
            raise InvalidArgumentError(f"the {self.actuator} actuator needs {name}", field=name)


SECTIONS: Final[Mapping[str, Any]] = {
    name: kind for name, kind in get_type_hints(AutoscalerSettings).items() if is_dataclass(kind)
}


def sizing_values(settings: AutoscalerSettings) -> dict[str, float]:
    """Return the settings on which load and cost depend, by dotted name."""
    return {
        f"{section}.{name}": value
        for section in ("signals", "control", "cost")
        for name, value in asdict(getattr(settings, section)).items()
    }


def environment_of(name: str) -> str:
    """Return the environment variable of a setting's dotted name."""
    return ENVIRONMENT_PREFIX + name.replace(".", "_").upper()


def load_settings(
    toml_text: str = "",
    environment: Mapping[str, str] | None = None,
    flags: Mapping[str, object] | None = None,
    defaults: Mapping[str, object] | None = None,
) -> AutoscalerSettings:
    """Build the settings. `flags`, by dotted name, override the environment and then the file.

    `defaults` replace the built-in ones. Their unknown names, of a later release, are ignored.

    Raises:
        InvalidArgumentError: a name is unknown or a value is invalid; `field` is its dotted name.
    """
    known = dotted_fields(AutoscalerSettings)
    given = {name: value for name, value in (defaults or {}).items() if name in known}
    given |= _flattened(parse_toml(toml_text, "the settings file", "settings"))
    names = {environment_of(name): name for name in known}
    for variable, text in (environment or {}).items():
        if variable in names:
            given[names[variable]] = text
        elif variable.startswith(ENVIRONMENT_PREFIX):
            name = variable.removeprefix(ENVIRONMENT_PREFIX)
            raise unknown_setting(name, known, f"setting {shown(variable)}", variable)
    given |= flags or {}
    given |= {name: value.strip() for name, value in given.items() if isinstance(value, str)}
    actuator = str(given.get("actuator")).lower()
    return load(AutoscalerSettings, {**_ACTUATOR_DEFAULTS.get(actuator, {}), **given})


def _flattened(document: Mapping[str, Any]) -> Iterator[tuple[str, object]]:
    for name, value in document.items():
        if name in SECTIONS and isinstance(value, dict):
            yield from ((f"{name}.{key}", item) for key, item in value.items())
        else:
            yield name, value
