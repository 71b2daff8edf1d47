"""Handles the exchange of pins between nodes; see `index.pins`."""

from __future__ import annotations

from kvorum.core import limits
from kvorum.core.validation import check_range
from kvorum.node.engine.events import PINS_MAX, ListPins, MergePins, PinPage, PinResults
from kvorum.node.engine.handlers.validation import check_keys
from kvorum.node.engine.state import State


class PinHandler:
    """Handles `ListPins` and `MergePins`."""

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        self._pins = state.pins
        self._clock = state.clock

    def page(self, event: ListPins) -> PinPage:
        """Return the next pins and unpins."""
        namespace = self._namespaces.get(event.namespace)
        return self._pins.page(namespace, event.slots, event.after)

    def merge(self, event: MergePins) -> PinResults:
        """Apply a peer's pins and unpins."""
        namespace, found = self._namespaces.get(event.namespace), PinResults([], {})
        check_keys([mark.key for mark in event.marks], PINS_MAX)
        for mark in event.marks:
            check_range(mark.slot, 0, limits.SLOTS - 1, "marks.slot")
        if event.created != namespace.record.created:
            return found
        for at, mark in enumerate(event.marks):
            if not 0 < mark.clock <= self._clock.limit:
                continue  # the peer restamps it once its clock is corrected
            self._clock.observe(mark.clock)
            if not mark.pinned:
                self._pins.merge_unpin(namespace, mark)
            elif self._pins.merge_pin(namespace, mark):
                found.lacking.append(at)
            elif (unpinned := self._pins.unpinned_at(namespace, mark.key)) >= mark.clock:
                found.unpinned[at] = unpinned
        return found
