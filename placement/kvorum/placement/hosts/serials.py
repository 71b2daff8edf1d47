"""Both ends of the serials with which hosts confirm a member's changes; see docs/design/hosts.md.

Each run of a member counts its changes in a *serial*. A response has the serial from before its
page was read, so the page has all changes that it counts. The host returns that serial in its next
poll if it has applied them, and a delete names the hosts that have not returned its serial.
"""

from __future__ import annotations

import enum
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

# The host's end


class ContactState(enum.Enum):
    """How far a host follows one member.

    Any state becomes `PROBING` when a poll fails, and `CATCHING_UP` when a response arrives. Only
    `CATCHING_UP` becomes `ANNOUNCING` or `FOLLOWING`, once the host has applied all changes.

    Attributes:
        PROBING: there is no response yet, or the last poll has failed. A poll confirms nothing.
        CATCHING_UP: the last response is not applied, or more pages follow. Likewise.
        ANNOUNCING: a poll confirms the last response. The member must answer it at once, because it
            has no report yet that the host serves.
        FOLLOWING: a poll confirms the last response, and the member may hold it until a change.
    """

    PROBING = enum.auto()
    CATCHING_UP = enum.auto()
    ANNOUNCING = enum.auto()
    FOLLOWING = enum.auto()


@dataclass(slots=True)
class Contact:
    """A host's polls of one member, of which one is in flight at a time.

    Attributes:
        knows_serving: whether the last poll that the member answered said that the host serves.
    """

    state: ContactState = ContactState.PROBING
    knows_serving: bool = False
    _received: int = field(default=0, init=False)

    @property
    def serial(self) -> int:
        """The serial that the next poll confirms; 0 for none."""
        is_applied = self.state in (ContactState.ANNOUNCING, ContactState.FOLLOWING)
        return self._received if is_applied else 0

    def may_wait(self, *, needs_lease: bool) -> bool:
        """Return whether the member may hold the next poll."""
        return self.state is ContactState.FOLLOWING and not needs_lease

    def on_response(self, serial: int, *, reported_serving: bool) -> None:
        """Record a response, before it is applied."""
        self.state = ContactState.CATCHING_UP
        self.knows_serving = reported_serving
        self._received = serial

    def on_caught_up(self) -> None:
        """Record that the last response is applied, and that no page follows it."""
        self.state = ContactState.FOLLOWING if self.knows_serving else ContactState.ANNOUNCING

    def on_failure(self) -> None:
        """Record that a poll has failed, or that its response could not be applied."""
        self.state = ContactState.PROBING


# The member's end


@dataclass(slots=True, eq=False)
class Confirmation:
    """What one run of a host has confirmed to this run of a member.

    Attributes:
        serial: the changes up to this one are applied on the host.
        stream: the one of its last poll; None before the first.
    """

    name: str
    serial: int = 0
    stream: object = None

    def confirm(self, serial: int) -> None:
        """Record a serial that is known to be from this run of the member."""
        self.serial = max(self.serial, serial)

    def on_poll(self, stream: object, serial: int, *, may_wait: bool) -> bool:
        """Record a poll's arrival; return whether to hold it while its serial is current."""
        if stream is not self.stream:  # the serial may be that of the member's earlier run
            self.stream = stream
            return False
        self.confirm(serial)
        return may_wait


class Settlement:
    """The hosts that must confirm `serial`: those that poll the member, and those on the roster."""

    def __init__(self, serial: int, hosts: Collection[Confirmation], roster: Iterable[str]) -> None:
        self.serial = serial
        self._hosts = hosts
        self._names = {host.name for host in hosts}.union(roster)

    def unconfirmed(self) -> list[str]:
        """Return the names of those that have not confirmed it so far."""
        confirmed = {host.name for host in self._hosts if host.serial >= self.serial}
        return sorted(self._names - confirmed)


class Serials:
    """The serials of one run of a member. They start at 1, because a poll says 0 for none."""

    def __init__(self) -> None:
        self.current = 1

    def advance(self) -> None:
        """Count a change that the member has applied."""
        self.current += 1

    def is_current(self, serial: int) -> bool:
        """Return whether a host that confirms `serial` has nothing more to apply."""
        return serial == self.current

    def settle(self, hosts: Collection[Confirmation], roster: Iterable[str]) -> Settlement:
        """Start to collect the confirmations of all changes that the member has applied."""
        if hosts:  # they may have the current serial from before those changes
            self.advance()
        return Settlement(self.current, hosts, roster)
