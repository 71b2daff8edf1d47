"""The general write path: a block becomes visible when one writer has committed all its parts."""

from __future__ import annotations

from dataclasses import dataclass

from kvorum.core.errors import InvalidArgumentError, KvorumError, NamespaceNotFoundError
from kvorum.core.owners import pack_owner, split_writer, unpack_owner
from kvorum.node.engine.events.base import Condition, Outcome, Replicate, WriteItem, WriteReply
from kvorum.node.engine.events.blocks import BeginWriteBatch
from kvorum.node.engine.handlers.validation import check_item
from kvorum.node.engine.index.insertion import InsertBatch
from kvorum.node.engine.index.namespaces import Namespace
from kvorum.node.engine.index.parts import group_of, packed
from kvorum.node.engine.index.store import Payload
from kvorum.node.engine.memory.staging import StagedGroup
from kvorum.node.engine.state import State


@dataclass(frozen=True, slots=True)
class _Grant:
    group: StagedGroup
    part: int
    run: int


class WriteHandler:
    """Stages, commits and aborts single parts on behalf of `BatchWriteHandler`."""

    def __init__(self, state: State) -> None:
        self._namespaces = state.namespaces
        self._rows = state.rows
        self._parts = state.parts
        self._store = state.store
        self._inserter = state.inserter
        self._retention = state.retention
        self._reservations = state.reservations
        self._staging = state.staging
        self._clock = state.clock
        self._counters = state.counters
        self._grant_ids = state.grant_ids
        self._effects = state.effects
        self._grants: dict[int, _Grant] = {}

    def __len__(self) -> int:
        return len(self._grants)

    def begin(self, event: BeginWriteBatch) -> list[int | WriteReply | KvorumError]:
        """Answer each item with a part id, a reply if no transfer is needed, or an error."""
        try:
            namespace = self._namespaces.for_writing(event.namespace, event.fingerprint_digest)
        except KvorumError as error:
            return [error] * len(event.items)
        answers: list[int | WriteReply | KvorumError] = []
        for item in event.items:
            try:
                answers.append(self._begin_part(namespace, event, item))
            except KvorumError as error:
                answers.append(error)
        return answers

    def commit(self, part_id: int) -> WriteReply | KvorumError:
        """Commit a part, and make the block visible if its group is now complete."""
        grant = self._grants.pop(part_id)
        group = grant.group
        self._staging.close_part(group)
        try:
            return self._commit_part(group, grant)
        except KvorumError as error:
            self._staging.end(group)
            return error

    def run_of(self, part_id: int) -> int:
        """Return the run of an open part."""
        return self._grants[part_id].run

    def abort(self, part_id: int, *, is_corrupt: bool) -> None:
        """Release the memory of an aborted part."""
        grant = self._grants.pop(part_id)
        self._counters.aborted_writes += 1
        self._counters.corrupt_writes += is_corrupt
        self._reservations.release(grant.group.namespace, (grant.run,))
        self._staging.close_part(grant.group)
        self._staging.end_if_idle(grant.group)

    def _begin_part(
        self, namespace: Namespace, event: BeginWriteBatch, item: WriteItem
    ) -> int | WriteReply:
        check_item(namespace, item)
        checksums = packed(item.frame_crc32c)
        row = self._store.find(namespace, item.key)
        stored = self._stored_already(namespace, row, event.condition, item.if_group)
        if stored is not None:
            return stored
        group = self._group(namespace, event, item, row)
        waiting = group.parts.get(item.part)
        if waiting is not None and self._parts.is_same(
            waiting, item.frame_sizes, checksums, item.codec
        ):
            self._counters.staged_parts += 1
            return WriteReply(Outcome.STAGED, 0, namespace.record.policy.replicas)
        try:
            if item.parts > 1 and not group.parts and not group.open:
                self._reservations.check_new_group()
            run = self._reservations.stage(namespace, item.frame_sizes, checksums, item.codec)
        except KvorumError:
            self._staging.end_if_idle(group)
            raise
        self._staging.open_part(group)
        part_id = next(self._grant_ids)
        self._grants[part_id] = _Grant(group, item.part, run)
        return part_id

    def _group(
        self, namespace: Namespace, event: BeginWriteBatch, item: WriteItem, row: int | None
    ) -> StagedGroup:
        name = (event.writer, event.condition, item.if_group)
        group = self._staging.find(namespace, item.key, name)
        places = [] if row is None else [(self._rows.index[row], self._rows.parent[row])]
        if group is not None:
            places.append((group.item.index, group.item.parent))
        for index, parent in places:
            if (index, parent) != (item.index, item.parent):
                raise InvalidArgumentError(
                    f"part at index {item.index} disagrees with the block's known index or parent",
                    field="items.index",
                    limit=f"index {index} and the same parent",
                )
        if group is None:
            prefix = self._retention.prefix_of(namespace, item.key, item.parent)
            held = tuple(one for one in (row, *prefix) if one is not None)
            group = StagedGroup(namespace, item, event.writer, event.condition, held=held)
            self._staging.add(group)
        return group

    def _commit_part(self, group: StagedGroup, grant: _Grant) -> WriteReply:
        namespace = group.namespace
        if namespace.deleted:
            self._reservations.release(namespace, (grant.run,))
            raise NamespaceNotFoundError(
                "namespace was deleted during the write", field="namespace.name"
            )
        if self._staging.add_part(group, grant.part, grant.run):
            self._counters.staged_restarts += 1
        row = self._store.find(namespace, group.item.key)
        stored = self._stored_already(namespace, row, group.condition, group.item.if_group)
        if stored is not None:
            self._staging.end(group)
            return stored
        if not group.complete:
            self._counters.staged_parts += 1
            return WriteReply(Outcome.STAGED, 0, namespace.record.policy.replicas)
        return self._complete(group, row)

    def _stored_already(
        self, namespace: Namespace, row: int | None, condition: Condition, if_group: int
    ) -> WriteReply | None:
        """Return a reply if the condition makes the write unnecessary.

        Raises:
            InvalidArgumentError: the `IF_GROUP` condition fails.
        """
        if condition is Condition.IF_ABSENT and row is not None:
            return self.already_stored(namespace, row)
        if condition is Condition.IF_GROUP:
            group = 0 if row is None else self._rows.group[row]
            if group != if_group or row is None:
                raise InvalidArgumentError(
                    f"part group mismatch: expected {if_group}, found {group}",
                    field="items.if_group",
                    limit=f"{if_group}",
                )
        return None

    def already_stored(self, namespace: Namespace, row: int) -> WriteReply:
        """Count a redundant write as an access and return its reply."""
        self._counters.already_stored += 1
        self._retention.use(row, is_end=True)
        return WriteReply(
            Outcome.ALREADY_STORED, self._rows.group[row], namespace.record.policy.replicas
        )

    def _complete(self, group: StagedGroup, row: int | None) -> WriteReply:
        """Make a complete group visible, or release it if the block already has this group."""
        namespace, item = group.namespace, group.item
        runs = group.runs()
        number = self._number(item, group.writer, runs)
        if row is not None and self._rows.group[row] == number:
            self._staging.end(group)
            return self.already_stored(namespace, row)
        overwrite = namespace.is_overwrite(group.condition, is_present=row is not None)
        payload = self._payload(number, runs, group.writer, overwrite=overwrite)
        if row is not None:
            self._retention.check_replacement(row, runs)
        self._staging.transfer_parts(group)
        self._place(namespace, item, row, payload)
        self._staging.end(group)
        self._staging.end_if_absent_groups(namespace, item.key)
        return WriteReply(Outcome.STORED, number, namespace.record.policy.replicas)

    def commit_direct(
        self, namespace: Namespace, item: WriteItem, writer: str, condition: Condition, run: int
    ) -> WriteReply:
        """Commit a single-part block that bypassed the staging area, but may exist by now.

        Raises:
            KvorumError: the write is rejected; the caller must release its run.
        """
        row = self._store.find(namespace, item.key)
        number = self._number(item, writer, [run])
        stored = None
        if row is not None and (
            condition is Condition.IF_ABSENT or self._rows.group[row] == number
        ):
            stored = self.already_stored(namespace, row)
        if stored is not None:
            self._reservations.release(namespace, (run,))
            return stored
        overwrite = namespace.is_overwrite(condition, is_present=row is not None)
        payload = self._payload(number, [run], writer, overwrite=overwrite)
        if row is not None:
            self._retention.check_replacement(row, (run,))
        self._reservations.unstage(namespace, (run,))
        self._place(namespace, item, row, payload)
        if self._staging:
            self._staging.end_if_absent_groups(namespace, item.key)
        return WriteReply(Outcome.STORED, number, namespace.record.policy.replicas)

    def _number(self, item: WriteItem, writer: str, runs: list[int]) -> int:
        parts = self._parts
        fields = ((parts.frame_sizes(run), parts.checksums(run)) for run in runs)
        return group_of(item.key, writer, fields)

    def _payload(self, number: int, runs: list[int], writer: str, *, overwrite: bool) -> Payload:
        return Payload(
            number,
            self._clock.tick(),
            overwrite=overwrite,
            stored_ms=self._clock.now_ms,
            runs=runs,
            owner=split_writer(writer)[1],
        )

    def _place(
        self, namespace: Namespace, item: WriteItem, row: int | None, payload: Payload
    ) -> None:
        if row is None:
            self._counters.stored_blocks += 1
            (row,) = self._inserter.add(namespace, InsertBatch.of(item, payload))
        else:
            self._counters.overwritten_blocks += 1
            payload.owner = self._inherited_owner(row, payload.owner)
            self._store.replace(row, payload)
        size_bytes = self._parts.size_bytes(self._rows.run[row])
        self._replicate(namespace, item, payload, size_bytes)

    def _inherited_owner(self, row: int, owner: bytes) -> bytes:
        """A store that names no user or salt may be the same user's, and must not hide the data."""
        salt, user = unpack_owner(owner)
        return pack_owner(salt or self._rows.salt[row], user or self._rows.user[row])

    def _replicate(
        self, namespace: Namespace, item: WriteItem, payload: Payload, size_bytes: int
    ) -> None:
        """Emit `Replicate`, even for one replica: this node may be standing in for the owner."""
        self._effects.append(
            Replicate(
                namespace.record.id,
                item.key,
                item.slot,
                namespace.record.policy.replicas,
                payload.clock,
                size_bytes,
                payload.overwrite,
            )
        )
