"""The rules of removal of 0.6.0, with which the simulation compares the present ones.

They delete every block of a faulty writer, and all that follows a block with a later epoch. Every
engine drops its own caches at each removal.
"""

import contextlib
from unittest import mock

import numpy as np

from kvorum.client.engines.shared.audit.hit_blocks import HitBlocks
from kvorum.client.engines.vllm.planning.auditor import Auditor, Screening
from kvorum.core.audit import rules
from kvorum.core.audit.ledger import EngineState, FindingState


def removed(blocks, ledger):
    findings = ledger.removals()
    required = np.where(blocks.is_chained, np.minimum(blocks.epochs, ledger.epoch), 0)
    for finding in findings:
        for at in np.flatnonzero(blocks.short_keys == finding.key):
            required[at] = max(required[at], finding.epoch)
    outdated = np.flatnonzero(blocks.epochs < np.maximum.accumulate(required))
    firsts = [*outdated, *blocks.select([x.block for x in findings], ledger.faulty_writers())]
    if not firsts:
        return []
    return list(range(blocks.index_at(blocks.starts[min(firsts)]), len(blocks.keys)))


class ReleasedAuditor(Auditor):
    def screen(self, _request, blocks, ledger):
        if indices := blocks.removed(ledger):
            self.link.delete(blocks, indices)
        return Screening(blocks.without(indices), {blocks.keys[at] for at in indices}, ())

    def refresh(self):
        has_new_epoch = self.link.ledger.epoch != self._evidence.ledger.epoch
        return super().refresh() or has_new_epoch

    def writers(self, lookup, blocks):
        return [(blocks, self.writer(lookup.epoch))]

    def marks_replacements(self, _lookup):
        return False

    def _verify(self, *_):
        return None


class ReleasedUpdate(rules._Update):
    def decide_findings(self):
        self._stopped_writers.clear()
        super().decide_findings()

    def _verdict(self, finding):
        if self._state_of(finding.writer) is EngineState.FAULTY_WRITER:
            return FindingState.REMOVED
        return super()._verdict(finding)


@contextlib.contextmanager
def released_rules():
    """Yield the class of the auditors."""
    with (
        mock.patch.object(HitBlocks, "removed", removed),
        mock.patch.object(rules, "_Update", ReleasedUpdate),
    ):
        yield ReleasedAuditor
