"""The commands of scenarios: each makes an event, and prints its reply and its effects.

A block is a word, as in `tests/unit/node/engine/prompts.py`: "ab" continues "a". An item of a
store is `ab/1*3!7`: block "ab", part 1, 3 pages, content 7; all but the word may be left out.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from kvorum.core.errors import KvorumError
from kvorum.node.engine.engine import Engine
from kvorum.node.engine.events.base import (
    Condition,
    Miss,
    Outcome,
    Policy,
    ReplicaBlock,
    WriteItem,
    WriteReply,
)
from kvorum.node.engine.events.blocks import (
    AbortReplica,
    AbortWriteBatch,
    ApplyNamespace,
    ApplyTombstone,
    BeginReadBatch,
    BeginReplica,
    BeginWriteBatch,
    CommitReplica,
    CommitWriteBatch,
    Corrupt,
    CorruptPart,
    Delete,
    EndRead,
    Lookup,
    LookupReply,
    PartSpan,
    Pin,
    ReadBatch,
    ReplicaGrant,
    Stat,
    Tick,
    Touch,
)
from kvorum.node.engine.settings import EngineSettings
from tests.scenarios.script import Command
from tests.scenarios.stage import START_MS, Grant, Stage, clock_number, miss_text
from tests.unit.node.engine.prompts import PAGE, SEGMENT, item, key_of, record, slot, words
from tests.unit.node.engine.steps import WriteGrant, extent_of, write_answers

_ITEM = re.compile(r"(?P<word>[a-z]+)(/(?P<part>\d+))?(\*(?P<pages>\d+))?(!(?P<content>\d+))?$")


class Commands(Stage):
    """Every command is a method of the same name, with `_` for `-`."""

    def run(self, command: Command) -> list[str]:
        """Run one command and return what it prints."""
        method: Callable[[Command], list[str]] = getattr(
            self, "do_" + command.name.replace("-", "_")
        )
        return method(command)

    # ------------------------------------------------------------ the stage

    def do_engine(self, command: Command) -> list[str]:
        """engine pages=N [staged=PAGES] [pinned=PAGES] [evictions=N]"""
        capacity = command.number("pages", 16)
        self.grants.clear()
        self.engine = Engine(
            EngineSettings(
                capacity_bytes=capacity * PAGE,
                eviction="prefix-lru",  # whose order a reader of a scenario can follow
                staged_bytes_max=command.number("staged", capacity) * PAGE,
                pinned_bytes_max=command.number("pinned") * PAGE,
                evictions_max=command.number("evictions", 8_192),
            )
        )
        self.engine.attach(self.arena.copy)
        return []

    def do_namespace(self, command: Command) -> list[str]:
        """namespace NAME [deleted] [parts=] [replicas=] [ttl=MS] [idle=MS] [adaptive] [quota=]"""
        name = command.arguments[0]
        policy = Policy(
            command.number("replicas", 2),
            command.number("ttl"),
            command.number("idle"),
            command.number("quota") * PAGE,
            adaptive_ttl="adaptive" in command.arguments,
        )
        self.records[name] = record(
            name,
            command.number("parts", 1),
            policy=policy,
            revision=command.number("revision", 1),
            deleted="deleted" in command.arguments,
            model=command.options.get("model", "m"),
        )
        event = ApplyNamespace(self.records[name])
        return self.handle(event, lambda news: ["news" if news else "known"])

    def do_wait(self, command: Command) -> list[str]:
        """wait MS"""
        self.now_ms += int(command.arguments[0])
        return []

    def do_tick(self, _: Command) -> list[str]:
        """tick"""
        return self.handle(Tick(), lambda _: [])

    def do_status(self, command: Command) -> list[str]:
        """status [COUNTER...]: pages by use, and counters by name"""
        status = self.engine.status()
        values = {
            "blocks": status.blocks,
            "used": status.used_bytes // PAGE,
            "staged": status.staged_bytes // PAGE,
            "pinned": status.pinned_bytes // PAGE,
            "draining": status.draining_bytes // PAGE,
            **{name: status.counters[name] for name in command.arguments},
        }
        return [" ".join(f"{name}={value}" for name, value in values.items())]

    # ------------------------------------------------------------ writing

    def do_begin(self, command: Command) -> list[str]:
        """begin NAMESPACE WRITER CONDITION ITEM...; the condition may be if-group:GROUP"""
        name, writer, condition, *texts = command.arguments
        condition, _, group = condition.partition(":")
        number = self.group_number(group) if group else 0
        items = tuple(self._item(name, text, number) for text in texts)
        event = BeginWriteBatch(
            *self.name(name), writer, Condition[condition.replace("-", "_").upper()], items
        )
        return self.handle(
            event,
            lambda batch: [
                f"{self.word(one.key)}/{one.part}: {self._write_answer(answer, one)}"
                for one, answer in zip(items, write_answers(event, batch), strict=True)
            ],
        )

    def do_commit(self, command: Command) -> list[str]:
        """commit GRANT...: the bytes arrived"""
        lines = []
        for text in command.arguments:
            grant = self.fill(text)
            event = CommitWriteBatch(grant.id, (grant.position,))
            lines += self.handle(event, lambda answers: [self._write_answer(answers[0], None)])
        return lines

    def do_put(self, command: Command) -> list[str]:
        """put NAMESPACE WRITER CONDITION ITEM...: begin, and commit what was granted"""
        lines = self.do_begin(command)
        grants = [found[1] for line in lines if (found := re.search(r"grant (\d+)", line))]
        return lines + self.do_commit(Command("commit", tuple(grants)))

    def do_abort(self, command: Command) -> list[str]:
        """abort GRANT [corrupt]: the writer broke off, or its bytes fail their checksum"""
        grant = self.grant(command.arguments[0])
        event = AbortWriteBatch(grant.id, (grant.position,), "corrupt" in command.arguments)
        return self.handle(event, lambda _: [])

    # ------------------------------------------------------------ replicas

    def do_replica(self, command: Command) -> list[str]:
        """replica NAMESPACE WORD [overwrite] group=N clock=MS [pages=N] [content=N]"""
        name, word = command.arguments[:2]
        parts = self.records[name].fingerprint.parts
        length = command.number("pages", 1)
        event = BeginReplica(
            ReplicaBlock(
                *self.name(name),
                key=self.key(word),
                parent=key_of(word[:-1]),
                index=len(word) - 1,
                slot=slot(word),
                group=command.number("group"),
                clock=clock_number(command.options["clock"]),
                stored_ms=START_MS + command.number("clock"),
                overwrite="overwrite" in command.arguments,
                frame_sizes=((PAGE,) * length,) * parts,
                frame_crc32c=((command.number("content", 1),) * length,) * parts,
            )
        )
        return self.handle(event, lambda answer: [self._replica_answer(answer, word)])

    def do_commit_replica(self, command: Command) -> list[str]:
        """commit-replica GRANT: the peer's bytes arrived"""
        grant = self.fill(command.arguments[0])
        return self.handle(
            CommitReplica(grant.id), lambda one: [self._replica_answer(one, grant.word)]
        )

    def do_abort_replica(self, command: Command) -> list[str]:
        """abort-replica GRANT: the peer broke off"""
        return self.handle(AbortReplica(self.grant(command.arguments[0]).id), lambda _: [])

    def do_tombstone(self, command: Command) -> list[str]:
        """tombstone NAMESPACE WORD clock=MS: a peer deleted a block"""
        name, word = command.arguments
        clock = clock_number(command.options["clock"])
        event = ApplyTombstone(self.name(name)[0], (self.key(word),), slot(word), clock)
        return self.handle(event, lambda _: [])

    # ------------------------------------------------------------ reading

    def do_lookup(self, command: Command) -> list[str]:
        """lookup NAMESPACE PROMPT [lease=MS] [elsewhere=SEGMENT]"""
        name, prompt = command.arguments
        keys = tuple(self.key(word) for word in words(prompt))
        elsewhere = command.number("elsewhere", -1)
        owned = tuple(index // SEGMENT != elsewhere for index in range(len(prompt)))
        event = Lookup(*self.name(name), keys, owned, command.number("lease"))

        def show(reply: LookupReply) -> list[str]:
            views = [
                f"{word} {miss_text(view.miss)}{'' if view.miss else ' ' + self.group(view.group)}"
                for word, view in zip(words(prompt), reply.blocks, strict=True)
            ]
            return [f"{reply.present} present{self._lease(reply.lease_until_ms)}", *views]

        return self.handle(event, show)

    def do_read(self, command: Command) -> list[str]:
        """read NAMESPACE WORD/PART[@GROUP]...: one batch, and so one grant, for each item"""
        name, *texts = command.arguments
        return [line for text in texts for line in self._read(name, text)]

    def do_end(self, command: Command) -> list[str]:
        """end GRANT: the reader is done; prints whether its bytes stayed right"""
        grant = self.grant(command.arguments[0])
        right = all(self.arena.holds(extent, grant.word) for extent in grant.extents)
        return self.handle(EndRead(grant.id), lambda _: ["bytes right" if right else "BYTES WRONG"])

    def do_corrupt(self, command: Command) -> list[str]:
        """corrupt GRANT: the bytes fail their checksum"""
        grant = self.grant(command.arguments[0])
        return self.handle(grant.report or Corrupt(grant.id), lambda _: [])

    def do_snapshot(self, command: Command) -> list[str]:
        """snapshot NAMESPACE WORD: read a whole block for a peer"""
        name, word = command.arguments
        snapshot = self.engine.snapshots(self.name(name)[0], [self.key(word)], self.now_ms)[0]
        if isinstance(snapshot, Miss):
            return [f"absent {snapshot.name}"]
        where = self.open(Grant(snapshot.grant_id, snapshot.extents, word))
        return [f"{where} {self.group(snapshot.block.group)}"]

    # ------------------------------------------------------------ keeping and dropping

    def do_touch(self, command: Command) -> list[str]:
        """touch NAMESPACE WORD... [lease=MS]"""
        name, *texts = command.arguments
        keys = tuple(self.key(word) for word in texts)
        event = Touch(*self.name(name), keys, command.number("lease"))
        return self.handle(
            event,
            lambda reply: [
                *(f"{word} {miss_text(one)}" for word, one in zip(texts, reply[0], strict=True)),
                *([self._lease(reply[1]).lstrip(", ")] if reply[1] else []),
            ],
        )

    def do_pin(self, command: Command) -> list[str]:
        """pin NAMESPACE WORD..."""
        name, *texts = command.arguments
        keys = tuple(self.key(word) for word in texts)
        event = Pin(*self.name(name), keys, command.name == "pin")

        def show(answer: tuple[Miss | None, ...] | KvorumError) -> list[str]:
            if isinstance(answer, KvorumError):
                return [self.refusal(answer)]
            return [f"{word} {miss_text(one)}" for word, one in zip(texts, answer, strict=True)]

        return self.handle(event, show)

    do_unpin = do_pin

    def do_delete(self, command: Command) -> list[str]:
        """delete NAMESPACE WORD..."""
        name, *texts = command.arguments
        keys = tuple(self.key(word) for word in texts)
        event = Delete(*self.name(name), keys, tuple(slot(word) for word in texts))
        return self.handle(event, lambda counts: [f"{sum(counts)} deleted"])

    def do_stat(self, command: Command) -> list[str]:
        """stat NAMESPACE WORD..."""
        name, *texts = command.arguments
        event = Stat(*self.name(name), tuple(self.key(word) for word in texts))
        return self.handle(
            event,
            lambda infos: [
                f"{word} {miss_text(info.miss)}"
                if info.miss
                else f"{word} {self.group(info.group)} age={info.age_ms} idle={info.idle_ms} "
                f"lease={info.lease_ms} pinned={'yes' if info.pinned else 'no'}"
                for word, info in zip(texts, infos, strict=True)
            ],
        )

    # ------------------------------------------------------------ answers as text

    def _item(self, name: str, text: str, if_group: int) -> WriteItem:
        found = _ITEM.match(text)
        assert found is not None, text
        length, content = int(found["pages"] or 1), int(found["content"] or 1)
        one = item(
            found["word"],
            int(found["part"] or 0),
            self.records[name].fingerprint.parts,
            (PAGE,) * length,
            (content,) * length,
            if_group,
        )
        return self.note(one, found["word"])

    def _write_answer(
        self, answer: WriteGrant | WriteReply | KvorumError, one: WriteItem | None
    ) -> str:
        if isinstance(answer, WriteGrant):
            assert one is not None
            return self.open(
                Grant(answer.id, (answer.extent,), self.word(one.key), answer.position)
            )
        if isinstance(answer, KvorumError):
            return self.refusal(answer)
        return answer.outcome.name + (f" {self.group(answer.group)}" if answer.group else "")

    def _replica_answer(self, answer: ReplicaGrant | Outcome | KvorumError, word: str) -> str:
        if isinstance(answer, ReplicaGrant):
            return self.open(Grant(answer.id, answer.extents, word))
        return self.refusal(answer) if isinstance(answer, KvorumError) else answer.name

    def _read(self, name: str, text: str) -> list[str]:
        block, _, group = text.partition("@")
        word, _, part = block.partition("/")
        key, number = self.key(word), int(part or 0)
        wanted = (key, number, self.group_number(group) if group else 0)

        def show(batch: ReadBatch) -> list[str]:
            (span,) = batch.answers
            if isinstance(span, Miss):
                return [f"{text}: {span.name}"]
            assert isinstance(span, PartSpan)
            report = CorruptPart(self.name(name)[0], key, number, span.group, span.offset)
            where = self.open(Grant(batch.grant_id, (extent_of(span),), word, report=report))
            return [f"{text}: {where} {self.group(span.group)}"]

        return self.handle(BeginReadBatch(*self.name(name), [wanted]), show)

    @staticmethod
    def _lease(until_ms: int | None) -> str:
        return "" if until_ms is None else f", leased until {until_ms - START_MS}ms"
