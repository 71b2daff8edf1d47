"""The optional schedule that switches the eviction policy by the time of day."""

from __future__ import annotations

import datetime as dt
import re
import zoneinfo
from dataclasses import dataclass
from typing import Final

from kvorum.core.config.settings import BOOLEAN, TEXT, check_fields, choice, setting
from kvorum.core.config.tuning import EVICTIONS
from kvorum.core.errors import InvalidArgumentError, shown

_TIME: Final = re.compile(r"([01]?[0-9]|2[0-3]):([0-5][0-9])")
_TIME_OF_DAY: Final = TEXT._replace(name="time")


@dataclass(frozen=True, slots=True, kw_only=True)
class EvictionSchedule:
    """Which eviction policy the nodes use at which time of day.

    Attributes:
        enabled: whether the schedule replaces the nodes' own policy.
        time_zone: an IANA name, such as "Europe/Berlin".
        peak_start: local time at which the peak starts, as "HH:MM".
        peak_end: local time at which it ends; the peak may span midnight.
        peak_policy: policy during the peak, named as in a node's settings.
        night_policy: policy at other times.
    """

    enabled: bool = setting(False, BOOLEAN)
    time_zone: str = "UTC"
    peak_start: str = setting("08:00", _TIME_OF_DAY)
    peak_end: str = setting("22:00", _TIME_OF_DAY)
    peak_policy: str = choice("prefix-lru", EVICTIONS)
    night_policy: str = choice("lfu", EVICTIONS)

    def __post_init__(self) -> None:
        check_fields(self)
        self._zone()
        if self._time("peak_start") == self._time("peak_end"):
            raise self._invalid("peak_end", "a time other than peak_start")

    def policy_at(self, time_s: float) -> str:
        """Return the name of the policy at a Unix time; "" if the schedule is disabled."""
        if not self.enabled:
            return ""
        now = dt.datetime.fromtimestamp(time_s, self._zone()).time()
        start, end = self._time("peak_start"), self._time("peak_end")
        is_peak = start <= now < end if start < end else not end <= now < start
        return self.peak_policy if is_peak else self.night_policy

    def _zone(self) -> dt.tzinfo:
        if self.time_zone == "UTC":  # works on a host without a time zone database
            return dt.UTC
        try:
            return zoneinfo.ZoneInfo(self.time_zone)
        except (zoneinfo.ZoneInfoNotFoundError, OSError, TypeError, ValueError):
            raise self._invalid("time_zone", "a name in this host's time zone database") from None

    def _time(self, name: str) -> dt.time:
        if not (match := _TIME.fullmatch(getattr(self, name))):
            raise self._invalid(name, 'a string from "00:00" to "23:59"')
        return dt.time(int(match[1]), int(match[2]))

    def _invalid(self, name: str, limit: str) -> InvalidArgumentError:
        message = f"{name} is {shown(getattr(self, name))}"
        return InvalidArgumentError(message, field=name, limit=limit)
