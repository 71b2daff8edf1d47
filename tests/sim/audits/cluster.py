"""The simulated cluster: hosts with their own versions of each block, and the audit ledger.

A row's KV is a *tag*. It is `RIGHT`, or else stands for the fault that first made it wrong, and
for all that has happened to it since.
"""

import hashlib
from collections import Counter, defaultdict
from typing import NamedTuple

from kvorum.client.types.results import Hit, LocatedBlock
from kvorum.consensus.machines.control.audit import EngineEntry
from kvorum.core.audit import rules
from kvorum.core.audit.ledger import Ledger, Report
from kvorum.core.audit.stamps import HASH_MASK, stamp_bits
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.groups.audit_matches import Matcher, SharedMatches

SPACE = NamespaceId("tenant", "model")
RIGHT = 0
FAULTS_MAX = 1_000
SEGMENT_TOKENS = 512
"""A quarter of the real one, as the prompts are short too."""


class Version(NamedTuple):
    """One copy of a block. Deleting its `parent`, if it has one, deletes it too."""

    group: int
    tags: tuple
    parent: bytes | None


def tag_after(taint, fault):
    """Return the tag of KV that an engine with a fault, or with 0, computes on KV with a tag."""
    if not taint:
        return fault
    return taint % FAULTS_MAX + FAULTS_MAX * (1 + hash((taint, fault)) % 2**32)


def key_of(name):
    return hashlib.sha3_512(name).digest()


class Cluster:
    """What the members and the host nodes know.

    Attributes:
        blocks: by key, the version of each host that has one.
        writers: by fault, the engines that have run with it.
    """

    def __init__(self):
        self.now_s = 1_000.0
        self.ledger = Ledger()
        self.links = []
        self.blocks = {}
        self.writers = defaultdict(set)
        self.matches = SharedMatches()
        self.entries = {}
        self.counts = Counter()

    def find(self, key, host):
        """Return the version that a host's lookup finds: its own, or else another host's."""
        copies = self.blocks.get(key)
        return copies.get(host) or next(iter(copies.values())) if copies else None

    def put(self, key, host, writer, tags, parent=None):
        number = hash(tags) & HASH_MASK
        self.blocks.setdefault(key, {})[host] = Version(stamp_bits(writer) | number, tags, parent)

    def drop(self, key, host):
        self.blocks[key].pop(host, None)
        if not self.blocks[key]:
            del self.blocks[key]

    def delete(self, keys):
        keys = set(keys)
        while keys:
            for key in keys & self.blocks.keys():
                if not any(any(version.tags) for version in self.blocks.pop(key).values()):
                    self.counts["right_blocks_deleted"] += 1
            keys = {
                key
                for key, copies in self.blocks.items()
                if any(version.parent in keys for version in copies.values())
            }

    def is_known(self, tag, ledger):
        """Return whether a tag is from a fault whose engines are all named as faulty writers."""
        return tag != RIGHT and self.writers[tag % FAULTS_MAX] <= ledger.faulty_writers()

    def report(self, report):
        active = [link.engine for link in self.links]
        now_ms = int(self.now_s * 1000)
        self.entries[report.engine] = EngineEntry(report.engine, "", now_ms, 0, False)
        ledger = rules.apply(self.ledger, report, names={}, active=active, now_ms=now_ms)
        if ledger != self.ledger:
            self.ledger = ledger


class HostOps:
    """The `OpaqueOps` of one host."""

    def __init__(self, cluster, host):
        self.is_late = False
        """Whether lookups miss everything, as when they exceed their budget."""
        self._cluster = cluster
        self._host = host

    def keys(self, names):
        return [key_of(name) for name in names]

    def lookup(self, names, *_):
        return [self._locate(at, key_of(name)) for at, name in enumerate(names)]

    def lookup_prefix(self, names, *_):
        blocks = []
        for at, name in enumerate(names):
            if not (found := self._locate(at, key_of(name))):
                break
            blocks.append(found)
        return Hit(0, tuple(blocks))

    def _locate(self, index, key):
        version = None if self.is_late else self._cluster.find(key, self._host)
        return version and LocatedBlock(index, key, 0, version.group, 1, 1, ())


class Link:
    """An `AuditLink` whose messages arrive when the world calls `exchange`."""

    is_cut_off = False

    def __init__(self, cluster, engine):
        self.engine = engine
        self.ledger = cluster.ledger
        self._cluster = cluster
        self._started_ms = int(cluster.now_s * 1000)
        self._matches = 0
        self._unsent = []
        self._differing_hits = []
        cluster.links.append(self)

    def known_ledger(self):
        return self.ledger

    def report(self, opinions, differing_hit):
        self._unsent += opinions
        if differing_hit is None:
            self._matches += 1
        else:
            self._differing_hits.append(differing_hit)

    def delete(self, blocks, indices, **_):
        self._cluster.delete(blocks.keys_to_delete(indices))

    def send_matches(self, ids, writers):
        self._cluster.matches.add(SPACE, ids, Matcher(self._started_ms, tuple(writers)))

    def find_matches(self, ids):
        return set(self._cluster.matches.find(SPACE, ids, self._cluster.entries))

    def close(self):
        self._cluster.links.remove(self)

    def exchange(self):
        is_named = any(record.engine == self.engine for record in self.ledger.engines)
        is_new = self.ledger is not self._cluster.ledger
        if self._unsent or (is_named and is_new) or rules.awaits_report(self.ledger, self.engine):
            self._cluster.report(Report(self.engine, "", tuple(self._unsent), self._matches))
            self._unsent = []
        if self.ledger is self._cluster.ledger:
            return
        self.ledger = self._cluster.ledger
        for hit in list(self._differing_hits):
            if indices := hit.removed(self.ledger):
                self._differing_hits.remove(hit)
                self.delete(hit, indices)
