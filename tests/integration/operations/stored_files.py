"""Reads the directories of stopped nodes with the code of the release that runs this module.

A node ignores a file that it does not know, takes a record that it cannot parse for a torn write,
and skips a malformed command. So a start that succeeds does not show that it has read everything.
As a script, this prints `replays` and `unreadable` of the last release as JSON.
"""

import base64
import json
import re
import struct
import sys
from pathlib import Path

from kvorum.consensus.embedded.pysyncobj_loader import REGULAR
from kvorum.consensus.embedded.storage import wal_format
from kvorum.consensus.embedded.storage.snapshot_format import SnapshotReader
from kvorum.consensus.machines.command import HEADER_BYTES, Kind, Outcome
from kvorum.consensus.machines.control.machine import ControlMachine
from kvorum.consensus.machines.shard.machine import ShardMachine
from kvorum.node.runtime.storage.record_log import read_log
from kvorum.system.files import read_checksummed
from kvorum.v1.audit_pb2 import AuditLedger

# What the last release reads. Extend these tables only when a release is made.
MAGICS = {
    "cluster": b"KVC1",
    "cold_drives": b"KVD1",
    "cold_mounts": b"KVM1",
    "cursors": b"KVW1",
    "drive.id": b"KVI1",
    "host": b"KVH1",
    "in_use": b"KVU1",
    "incarnation": b"KVN1",
    "last_use": b"KVL1",
}
RECORD_LOGS = {
    "pins": struct.Struct("<16s64sHQBQ"),
    r"(deletes|overwrites|unpins)\.\d+": struct.Struct("<16s64sHQQ"),
    r"\d+\.dead": struct.Struct("<QI"),
}
PIN_STATES = {1, 2, 3}
OTHER_FILES = (
    r"(control|shard)/(ballast|identity|log-\w+\.wal|snapshot-\w+-\w+\.snap)"
    r"|payload/(index|next|probe|\w+\.seg)|\d+\.seg|lock|last-namespace|held\.slots"
)
"""`replays` reads the logs and snapshots, and the started nodes read the blocks."""
JSON_KEYS = {
    "cluster": "bootstrap|epoch|members|slots|(host_)?credentials|revision|retired|incarnation",
    "cursors": "[^/]*|/epoch|/number|/pending|/logged",
}
POLICIES = (
    r"autoscaler/(compacted|edges|history|host-history|offload|prices|state|tuning)"
    r"|cluster/(incarnation|retired)|credential/.*|host-credential|moves\.bytes_per_s"
)

_MACHINES = {"control": ControlMachine, "shard": ShardMachine}


def replays(directories):
    """Return the snapshot's index, each later command's result and the final state, by replica."""
    found = {}
    for folder in _replicas(directories):
        machine, start, commands = _open(folder)
        results = [
            [index, Kind(command[1]).name, machine.apply(index, command).hex()]
            for index, command in commands
        ]
        found[str(folder)] = {"start": start, "results": results, "state": machine.digest().hex()}
    return found


def unreadable(directories):
    """Describe everything that this release would ignore or discard."""
    problems = [
        f"{path}: {problem}"
        for directory in directories
        for path in sorted(directory.rglob("*"))
        if path.is_file() and (problem := _check_file(path, str(path.relative_to(directory))))
    ]
    for folder in _replicas(directories):
        problems += [f"{folder}: {problem}" for problem in _check_replica(folder)]
    return problems


def _check_file(path, name):
    if name in MAGICS:
        body = read_checksummed(path, MAGICS[name])
        if body is None:
            return "unknown header"
        keys = json.loads(body) if name in JSON_KEYS else ()
        unknown = [key for key in keys if not re.fullmatch(JSON_KEYS[name], key)]
        return unknown and f"unknown keys {unknown}"
    for pattern, layout in RECORD_LOGS.items():
        if re.fullmatch(pattern, name):
            records = list(read_log(path, layout))
            if None in records:
                return "unknown record layout"
            states = {record[4] for record in records} if name == "pins" else set()
            return states - PIN_STATES and f"unknown pin states {states - PIN_STATES}"
    return not re.fullmatch(OTHER_FILES, name) and "unknown file"


def _check_replica(folder):
    machine, _, commands = _open(folder)
    for index, command in commands:
        if machine.apply(index, command)[0] == Outcome.MALFORMED:
            yield f"entry {index}, {Kind(command[1]).name}, is malformed"
        elif command[1] == Kind.RECORD_AUDIT and _has_unknown_fields(command):
            yield f"entry {index} has a ledger with unknown fields"
    if folder.name == "control":
        for name, _ in machine.values.policies.items():  # noqa: PERF102  # not a dict
            if not re.fullmatch(POLICIES, name.decode()):
                yield f"unknown policy {name.decode()}"


def _has_unknown_fields(command):
    for line in command[HEADER_BYTES:].splitlines():
        ledger = AuditLedger.FromString(base64.b64decode(json.loads(line)[3] or ""))
        size_bytes = ledger.ByteSize()
        ledger.DiscardUnknownFields()
        if ledger.ByteSize() != size_bytes:
            return True
    return False


def _replicas(directories):
    folders = (directory / group for directory in directories for group in _MACHINES)
    return [folder for folder in folders if folder.exists()]


def _open(folder):
    """Return a machine with the newest snapshot, that snapshot's index, and the later commands."""
    log = wal_format.ReplayState()
    for path in sorted(folder.glob("log-*.wal")):
        data = memoryview(path.read_bytes())
        head = wal_format.read_header(data)
        end, _ = wal_format.replay(data, path.name, head, log)
        assert not bytes(data[end:]).strip(b"\0"), f"{path} is unreadable from byte {end}"
    machine, start = _MACHINES[folder.name](), 0
    if path := max(folder.glob("snapshot-*.snap"), default=None):
        start, term = (int(number, 16) for number in path.stem.split("-")[1:])
        reader = SnapshotReader(head[0].cluster, head[0].group, start, term)
        chunks = reader.feed(path.read_bytes())
        restoration = machine.restore()
        for chunk in chunks:
            restoration.feed(chunk)
        restoration.finish()
        assert list(machine.snapshot()) == chunks, f"{path} is not restored in full"
    entries = [(index, entry) for entry, index, _ in log.entries if index > start]
    return machine, start, [(i, entry[1:]) for i, entry in entries if entry[:1] == REGULAR]


if __name__ == "__main__":
    given = list(map(Path, sys.argv[1:]))
    found = {"kinds": list(Kind), "replays": replays(given), "unreadable": unreadable(given)}
    json.dump(found, sys.stdout)
