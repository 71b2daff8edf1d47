"""One RESP connection: its identity, its pipeline, and the commands that are not about a key.

Consecutive commands on keys are collected and executed together. Any other command first waits for
them, so it may change the tenant, the database or the protocol.

EXEC, a flush and a command on several keys each run as a `Transaction`. A small command on several
keys makes one of the batch that it joins, so that a pipeline of them shares the cost of locking.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from kvorum.core import limits
from kvorum.core.errors import KvorumError
from kvorum.node.control.auth import credentials
from kvorum.node.engine.events.base import NamespaceId
from kvorum.node.member.context import ServiceContext
from kvorum.node.member.resp.buffers import SMALL_BYTES_MAX, Budgets, Outbox, RequestMemory
from kvorum.node.member.resp.commands import (
    KEY_COMMANDS,
    SYNTAX_ERROR,
    Step,
    arity_error,
    compile_glob,
    constant,
)
from kvorum.node.member.resp.keyspace import FINGERPRINT, Keyspace, namespace_of
from kvorum.node.member.resp.operations import (
    BATCH_OPERATIONS_MAX,
    DATABASES_MAX,
    WRITES,
    Action,
    Operation,
    Result,
)
from kvorum.node.member.resp.protocol import (
    CHUNK_BYTES,
    LINE_BYTES_MAX,
    REQUEST_BYTES_MAX,
    ArrayStart,
    Bulk,
    CommandError,
    Parser,
    ProtocolError,
    Reply,
    Request,
    encode,
    error_text,
    integer,
    keyword,
    quoted,
)
from kvorum.node.member.resp.transaction import Footprint, Transaction
from kvorum.node.runtime.request_counts import RespStats

AUTHENTICATION_S_MAX: Final = 60.0
"""Time for a RESP client to complete the TLS handshake, and then to authenticate."""
RECEIVE_S_MAX: Final = limits.CALL_S_MAX
"""Time to receive a large RESP request or transaction, including the wait for memory."""

REDIS_VERSION: Final = "7.0.0"
"""The release of Redis whose replies the commands follow. Clients choose features by it."""

_QUEUED_REQUEST_BYTES: Final = 256
"""Memory of a request in a transaction, besides its arguments."""
_SCAN_PAGES_MAX: Final = 16
_NAME: Final = re.compile(rb"[!-~]{0,1024}")
_SETTINGS: Final = {b"save": b"", b"appendonly": b"no", b"databases": b"%d" % DATABASES_MAX}
_SUBCOMMANDS: Final = {
    "client": {"id": 2, "getname": 2, "setname": 3, "setinfo": 4, "info": 2, "list": 2, "help": 2},
    "command": {"count": 2, "list": 2, "info": -2, "docs": -2, "help": 2},
    "config": {"get": -3, "help": 2},
}
_BEFORE_AUTH: Final = frozenset({"auth", "hello", "quit"})
_NOT_QUEUED: Final = frozenset({"multi", "exec", "discard", "quit"})
_NO_RESULT: Final = Result()
_ERRORS: Final = (CommandError, KvorumError)
_FLUSHES: Final = frozenset({"flushdb", "flushall"})


@dataclass(frozen=True, slots=True)
class Shared:
    """What all sessions of a node use."""

    node: ServiceContext
    keyspace: Keyspace
    budgets: Budgets
    stats: RespStats


@dataclass(slots=True)
class _Queue:
    """The commands since MULTI."""

    requests: list[Request]
    size_bytes: int = 0
    is_failed: bool = False


class Session:
    """Serves the requests of one connection.

    Attributes:
        tenant: the authenticated tenant; None before AUTH and after its token is revoked.
    """

    def __init__(
        self, shared: Shared, number: int, reader: asyncio.StreamReader, outbox: Outbox
    ) -> None:
        self._node, self._keyspace, self._stats = shared.node, shared.keyspace, shared.stats
        self._number = number
        self._reader = reader
        self._outbox = outbox
        self._parser = Parser()
        self._memory = RequestMemory(shared.budgets)
        self._receive_until_s: float | None = None
        self._token: str | None = None
        self.tenant = self._tenant_of(None)
        self._login = asyncio.timeout(None if self.tenant else AUTHENTICATION_S_MAX)
        self._version = 2
        self._database = 0
        self._name = b""
        self._library = {b"lib-name": b"", b"lib-ver": b""}
        self._queue: _Queue | None = None
        self._transaction: Transaction | None = None
        self._is_closing = False
        self._steps: list[Step] = []
        self._has_multi_key_steps = False
        self._read_keys: set[bytes] = set()
        self._written_bytes = 0
        self._replies: list[bytes] = []
        self._reply_bytes = 0

    async def run(self) -> None:
        """Serve until the client is done or sends a malformed request.

        Raises:
            OSError: the connection broke, or a timeout passed.
        """
        try:
            async with self._login:
                while not self._is_closing:
                    await self._receive()
                    await self._serve_received()
        finally:
            self._memory.release()

    # The pipeline

    async def _receive(self) -> None:
        queued_bytes = self._queue.size_bytes if self._queue else 0
        size = queued_bytes + self._parser.declared_bytes
        if size <= SMALL_BYTES_MAX:
            self._release_memory()
            data = await self._reader.read(LINE_BYTES_MAX)
        else:
            now_s = asyncio.get_running_loop().time()
            self._receive_until_s = self._receive_until_s or now_s + RECEIVE_S_MAX
            async with asyncio.timeout_at(self._receive_until_s):
                await self._memory.cover(size)
                data = await self._reader.read(CHUNK_BYTES)
        self._stats.received_bytes += len(data)
        self._is_closing = not data
        self._parser.feed(data)
        if self.tenant is not None and self._tenant_of(self._token) != self.tenant:
            self.tenant = self._queue = None
            self._login.reschedule(asyncio.get_running_loop().time() + AUTHENTICATION_S_MAX)

    def _release_memory(self) -> None:
        self._memory.release()
        self._receive_until_s = None

    async def _serve_received(self) -> None:
        count = 0
        try:
            while not self._is_closing and (
                request := self._parser.take(authenticated=self.tenant is not None)
            ):
                await self._serve(request)
                if self._memory and self._queue is None:
                    await self._execute_steps()
                    self._release_memory()
                if (count := count + 1) % BATCH_OPERATIONS_MAX == 0:
                    await asyncio.sleep(0)
        except ProtocolError as error:
            await self._add(constant(error))
            self._is_closing = True
        await self._execute_steps()
        await self._send_replies()

    async def _serve(self, request: Request) -> None:
        if not request.words and request.size_bytes <= REQUEST_BYTES_MAX:
            return  # Redis ignores empty requests
        queue = self._queue
        try:
            name = self._check(request)
        except CommandError as error:
            await self._add(constant(self._fail_queue(request, error)))
            return
        if queue is None or name in _NOT_QUEUED:
            await self._dispatch(name, request)
            return
        if not queue.is_failed:
            queue.requests.append(request)
            queue.size_bytes += request.size_bytes + _QUEUED_REQUEST_BYTES
        await self._add(constant("QUEUED"))

    def _fail_queue(self, request: Request, error: CommandError) -> CommandError:
        """Make EXEC fail because of an invalid request, and return the reply to that request."""
        if self._queue is None:
            return error
        if request.words and keyword(request.words[0]) == "exec":
            # Left in MULTI, the connection would give its next user QUEUED for every value.
            self._queue = None
            reason = str(error).removeprefix("ERR ")
            return CommandError(f"EXECABORT Transaction discarded because of: {reason}")
        self._queue = _Queue([], is_failed=True)
        return error

    def _check(self, request: Request) -> str:
        """Return the name of a request's command if it may be executed or queued."""
        words, size = request.words, request.size_bytes
        name = keyword(words[0]) if words else ""  # a request that is too large has no words
        if self._queue is not None and name not in _NOT_QUEUED:
            size += self._queue.size_bytes
        if size > REQUEST_BYTES_MAX:
            raise CommandError(
                f"ERR request is too large: {size} bytes; limit: {REQUEST_BYTES_MAX} bytes"
            )
        if name in ("post", "host:"):  # a web page can make a browser send HTTP to this port
            self._is_closing = True
        command = KEY_COMMANDS.get(name) or _COMMANDS.get(name)
        if command is None:
            start = ""
            for word in words[1:64]:
                start += f"'{quoted(word, 128 - len(start))}' " if len(start) < 128 else ""
            raise CommandError(
                f"ERR unknown command '{quoted(words[0])}', with args beginning with: {start}"
            )
        _check_arity(name, command.arity, words)
        if self.tenant is None and name not in _BEFORE_AUTH:
            raise CommandError("NOAUTH Authentication required.")
        if self._queue is not None and _authenticates(name, words):  # locks are of one tenant
            raise CommandError("ERR Command not allowed inside a transaction")
        return name

    async def _dispatch(self, name: str, request: Request) -> None:
        """Execute a command that is not part of an EXEC, in isolation if it has several keys."""
        command = KEY_COMMANDS.get(name)
        if name in _FLUSHES:
            await self._run_transaction([request])
        elif command is None or not command.key_step or len(keys := command.keys(request)) == 1:
            await self._run_command(name, request)
        elif len(keys) >= BATCH_OPERATIONS_MAX or request.size_bytes > SMALL_BYTES_MAX:
            await self._run_transaction([request])
        else:
            # `_add` must find no reason to end the batch within the command.
            if (
                len(self._steps) + len(keys) >= BATCH_OPERATIONS_MAX
                or self._written_bytes + request.size_bytes > SMALL_BYTES_MAX
                or (command.writes and not self._read_keys.isdisjoint(keys))
            ):
                await self._execute_steps()
            self._has_multi_key_steps = True
            await self._run_command(name, request)

    async def _run_command(self, name: str, request: Request) -> None:
        self._stats.commands[name] += 1
        try:
            if name in KEY_COMMANDS:
                for step in KEY_COMMANDS[name].steps(request, self._node.driver.clock.unix_ms()):
                    await self._add(step)
            elif name in _SUBCOMMANDS and b"".join(request.words[1:2]).lower() == b"help":
                await self._add(constant([f"{name} {one}".upper() for one in _SUBCOMMANDS[name]]))
            else:
                await self._execute_steps()
                await _COMMANDS[name].serve(self, request)
        except (CommandError, KvorumError) as error:
            await self._add(constant(error))

    async def _add(self, step: Step) -> None:
        ends_batch = False
        if (operation := step.operation) is not None and operation.action in WRITES:
            size = sum(map(len, operation.value))
            # A large value is read after its batch, which therefore must not change it.
            if operation.key in self._read_keys:
                await self._execute_steps()
            # A transaction is refused as a whole if one of its values does not fit.
            if self._has_multi_key_steps and size > SMALL_BYTES_MAX:
                await self._execute_steps()
            self._written_bytes += size
            # A SET with GET is repeated if the old value is large, so it must end its batch.
            ends_batch = self._written_bytes > SMALL_BYTES_MAX or operation.reads_value
        elif operation is not None and operation.action is Action.GET:
            self._read_keys.add(operation.key)
        self._steps.append(step)
        if ends_batch or len(self._steps) >= BATCH_OPERATIONS_MAX:
            await self._execute_steps()

    async def _execute_steps(self, *, unlock: bool = False) -> None:
        """Execute the batch so far. With `unlock`, it is the last of a transaction."""
        if self._has_multi_key_steps:
            self._has_multi_key_steps = False
            await self._execute_steps_atomically()
            return
        steps = self._take_steps()
        operations = [step.operation for step in steps if step.operation is not None]
        results = []
        if operations:
            self._check_token()
            reads, started_s = sum(one.reads_value for one in operations), time.monotonic()
            inline_bytes = SMALL_BYTES_MAX // max(reads, 1)
            results = await self._execute(operations, inline_bytes, unlock=unlock)
            self._stats.durations.observe(time.monotonic() - started_s)
            self._count_reads(operations, results)
        elif unlock and self._transaction is not None:
            await self._execute([], 0, unlock=True)
        await self._reply_to(steps, results)

    def _take_steps(self) -> list[Step]:
        steps, self._steps, self._written_bytes = self._steps, [], 0
        self._read_keys.clear()
        return steps

    async def _execute(
        self, operations: Sequence[Operation], inline_bytes: int, *, unlock: bool = False
    ) -> list[Result]:
        return await self._keyspace.execute(
            self._namespace, operations, inline_bytes, self._transaction, unlock=unlock
        )

    async def _reply_to(self, steps: Sequence[Step], results: Sequence[Result]) -> None:
        found = iter(results)
        changed_keys: set[bytes] = set()
        for operation, replies in steps:
            result = _NO_RESULT if operation is None else next(found)
            # A large value was newer than the batch, so later reads of its key must be too.
            if operation is not None and operation.key in changed_keys:
                (result,) = await self._execute([operation], 0)
            if result.value is None and operation is not None and result.lacks_value(operation):
                sent = await self._send_large(operation, result, replies)
                if sent.version != result.version:
                    changed_keys.add(operation.key)
                continue
            for reply in replies(result):
                self._append(reply)
            if self._reply_bytes > SMALL_BYTES_MAX:
                await self._send_replies()

    def _count_reads(self, operations: Sequence[Operation], results: Sequence[Result]) -> None:
        hits = misses = absent = 0
        calls = self._node.admission.stats
        for operation, result in zip(operations, results, strict=True):
            if operation.reads_value:
                hits += result.ok
                misses += not result.ok
                calls.delivered_bytes += result.size
            elif operation.action is Action.STAT and not result.ok:
                absent += 1  # clients such as LMCache send a GET only for a key that exists
        self._stats.reads += Counter(hit=hits, miss=misses)
        calls.count_blocks(self._namespace, FINGERPRINT.block_tokens, hits, misses + absent)

    async def _send_large(
        self, operation: Operation, result: Result, replies: Callable[[Result], list[Reply]]
    ) -> Result:
        await self._send_replies()
        reserved_bytes = 0
        while result.lacks_value(operation):  # repeats if the value has grown
            self._outbox.release(reserved_bytes)
            await self._outbox.reserve(reserved_bytes := result.size)
            self._check_token()
            if self._outbox.is_aborted and operation.action is Action.GET:
                return result
            result = await self._keyspace.read_large(
                self._namespace, operation, result, self._transaction
            )
        pieces = [piece for reply in replies(result) for piece in self._encode(reply)]
        self._stats.sent_bytes += sum(map(len, pieces))
        await self._outbox.send(pieces, reserved_bytes)
        return result

    async def _reply(self, reply: Reply) -> None:
        self._append(reply)
        if self._reply_bytes > SMALL_BYTES_MAX:
            await self._send_replies()

    def _append(self, reply: Reply) -> None:
        pieces = self._encode(reply)
        self._replies += pieces
        self._reply_bytes += sum(map(len, pieces))

    def _encode(self, reply: Reply) -> list[bytes]:
        if isinstance(reply, _ERRORS):
            self._stats.errors[error_text(reply).partition(" ")[0]] += 1
        return encode(reply, self._version)

    async def _send_replies(self) -> None:
        if self._replies:
            if self.tenant is None and not self._outbox.is_idle:
                raise ConnectionAbortedError("an unauthenticated client is not receiving")
            self._stats.sent_bytes += self._reply_bytes
            replies, self._replies, self._reply_bytes = self._replies, [], 0
            await self._outbox.send(replies)

    # Identity

    @property
    def _namespace(self) -> NamespaceId:
        assert self.tenant is not None  # noqa: S101  # `_check` has passed
        return namespace_of(self.tenant, self._database)

    def _tenant_of(self, token: str | None) -> str | None:
        with contextlib.suppress(KvorumError):
            metadata = None if token is None else credentials(token)
            return self._node.authorizer.authenticator.tenant(metadata)
        return None

    def _check_token(self) -> None:
        """End a pipeline that was received before its token was revoked."""
        if self._tenant_of(self._token) != self.tenant:
            self._outbox.abort(ConnectionAbortedError("the token was revoked"))

    def _authenticate(self, user: bytes, password: bytes) -> None:
        token = password.decode(errors="replace")
        tenant = self._tenant_of(token)
        if tenant is None or user not in (b"default", b"", tenant.encode()):
            raise CommandError("WRONGPASS invalid username-password pair or user is disabled.")
        self.tenant, self._token = tenant, token
        self._login.reschedule(None)

    async def _auth(self, request: Request) -> None:
        *user, password = request.words[1:]
        if len(user) > 1:
            raise CommandError(SYNTAX_ERROR)
        self._authenticate(b"".join(user), password)
        await self._reply("OK")

    async def _hello(self, request: Request) -> None:
        version, options = self._version, request.words[2:]
        if request.words[1:]:
            error = "ERR Protocol version is not an integer or out of range"
            if (version := integer(request.words[1], error)) not in (2, 3):
                raise CommandError("NOPROTO unsupported protocol version")
        name = self._name
        while options:
            if options[0].upper() == b"AUTH" and len(options) >= 3:
                self._authenticate(options[1], options[2])
                del options[:3]
            elif options[0].upper() == b"SETNAME" and len(options) >= 2:
                name = _check_name(options[1])
                del options[:2]
            else:
                raise CommandError(f"ERR Syntax error in HELLO option '{quoted(options[0])}'")
        if self.tenant is None:
            raise CommandError(
                "NOAUTH HELLO must be called with the client already authenticated, or with the "
                "option AUTH <user> <pass>"
            )
        self._version, self._name = version, name
        await self._reply(
            {
                b"server": b"kvorum",
                b"version": REDIS_VERSION.encode(),
                b"proto": version,
                b"id": self._number,
                b"mode": b"standalone",
                b"role": b"master",
                b"modules": [],
            }
        )

    async def _client(self, request: Request) -> None:
        match request.words[1].lower(), request.words[2:]:
            case b"id", []:
                await self._reply(self._number)
            case b"getname", []:
                await self._reply(self._name or None)
            case b"setname", [name]:
                self._name = _check_name(name)
                await self._reply("OK")
            case b"setinfo", [attribute, value]:
                if attribute.lower() not in self._library:
                    raise CommandError(f"ERR Unrecognized option '{quoted(attribute)}'")
                self._library[attribute.lower()] = _check_name(value)
                await self._reply("OK")
            case b"info" | b"list", []:  # other connections may belong to other tenants
                text = f"id={self._number} name={self._name.decode()} db={self._database}"
                text += f" user={self.tenant} resp={self._version}"
                library = b"".join(b" %s=%s" % pair for pair in self._library.items())
                await self._reply(text.encode() + library + b"\n")

    async def _select(self, request: Request) -> None:
        self._database = _selected_database(request)
        await self._reply("OK")

    async def _quit(self, _: Request) -> None:
        self._is_closing = True
        await self._reply("OK")

    # Transactions

    async def _multi(self, _: Request) -> None:
        if self._queue is not None:
            raise CommandError("ERR MULTI calls can not be nested")
        self._queue = _Queue([])
        await self._reply("OK")

    def _take_queue(self, command: str) -> _Queue:
        queue, self._queue = self._queue, None
        if queue is None:
            raise CommandError(f"ERR {command} without MULTI")
        return queue

    async def _discard(self, _: Request) -> None:
        self._take_queue("DISCARD")
        await self._reply("OK")

    async def _exec(self, _: Request) -> None:
        queue = self._take_queue("EXEC")
        if queue.is_failed:
            raise CommandError("EXECABORT Transaction discarded because of previous errors.")
        await self._run_transaction(queue.requests, ArrayStart(len(queue.requests)))

    async def _run_transaction(
        self, requests: Sequence[Request], header: ArrayStart | None = None
    ) -> None:
        """Execute commands in isolation. If their keys cannot be locked, reply with one error."""

        async def run() -> None:
            if header is not None:
                await self._reply(header)
            for count, request in enumerate(requests, 1):
                await self._run_command(keyword(request.words[0]), request)
                if count % BATCH_OPERATIONS_MAX == 0:
                    await asyncio.sleep(0)
            await self._execute_steps(unlock=True)

        await self._execute_steps()
        footprint = await self._footprint(requests)
        if (error := await self._isolate(footprint, run)) is not None:
            await self._reply(error)

    async def _execute_steps_atomically(self) -> None:
        footprint, name = Footprint(), self._namespace
        for step in self._steps:
            if step.operation is not None:
                footprint.add(name, step.operation)
        error = await self._isolate(footprint, lambda: self._execute_steps(unlock=True))
        if error is not None:
            steps = self._take_steps()
            await self._reply_to(steps, [Result(error=error)] * len(steps))

    async def _footprint(self, requests: Sequence[Request]) -> Footprint:
        footprint, current = Footprint(), self._namespace
        now_ms, steps = self._node.driver.clock.unix_ms(), 0
        for request in requests:
            name = keyword(request.words[0])
            with contextlib.suppress(CommandError):  # it will be the command's reply
                if name in KEY_COMMANDS:
                    for operation, _ in KEY_COMMANDS[name].steps(request, now_ms):
                        if operation is not None:
                            footprint.add(current, operation)
                        if (steps := steps + 1) % BATCH_OPERATIONS_MAX == 0:
                            await asyncio.sleep(0)
                elif name == "select":
                    current = namespace_of(current.tenant, _selected_database(request))
                elif name in ("dbsize", "scan"):
                    footprint.add_database(current, is_write=False)
                elif name in _FLUSHES:
                    for flushed in _flushed_databases(request, current):
                        footprint.add_database(flushed, is_write=True)
        return footprint

    async def _isolate(
        self, footprint: Footprint, run: Callable[[], Coroutine[None, None, None]]
    ) -> KvorumError | None:
        """Call `run` with a footprint locked, or return why it cannot be locked."""
        self._check_token()
        try:
            self._transaction = await self._keyspace.begin(footprint)
        except KvorumError as error:
            return error
        if self._transaction is None:
            await run()
            return None
        try:
            with self._outbox.deferring_errors():
                await (self._to_completion(run()) if footprint.has_writes else run())
        finally:
            self._transaction.close()
            self._transaction = None
        return None

    async def _to_completion(self, writes: Coroutine[None, None, None]) -> None:
        """Finish a transaction's writes even if the connection breaks or the node stops."""
        task = asyncio.ensure_future(writes)  # a task group would cancel it
        try:
            await asyncio.shield(task)
        except asyncio.CancelledError:
            self._outbox.abort(ConnectionAbortedError())
            while not task.done():
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.shield(task)
            raise

    # Databases

    async def _page(self, cursor: int, action: Action) -> Result:
        return await self._keyspace.page(self._namespace, cursor, action, self._transaction)

    async def _dbsize(self, _: Request) -> None:
        count = cursor = 0
        while True:
            page = await self._page(cursor, Action.COUNT)
            count += page.size
            if not (cursor := page.cursor):
                break
        await self._reply(count)

    async def _scan(self, request: Request) -> None:
        word = request.words[1]
        if len(word) > 20 or not word.isdigit() or (cursor := int(word)) >= 2**64:
            raise CommandError("ERR invalid cursor")
        wanted, pattern, kind = _scan_options(request.words[2:])
        keys: list[Reply] = []
        if kind != b"string":
            await self._reply([b"0", keys])
            return
        for _ in range(_SCAN_PAGES_MAX):
            page = await self._page(cursor, Action.LIST)
            for key in page.keys:
                keys += [key] if pattern.fullmatch(key) else []
                await asyncio.sleep(0)  # a match takes up to a few milliseconds
            cursor, wanted = page.cursor, wanted - len(page.keys)
            if not cursor or wanted <= 0:
                break
        await self._reply([b"%d" % cursor, keys])

    async def _flush(self, request: Request) -> None:
        for name in _flushed_databases(request, self._namespace):
            await self._keyspace.flush(name, self._transaction)
        await self._reply("OK")

    # The server

    async def _ping(self, request: Request) -> None:
        if len(request.words) > 2:
            raise arity_error("ping")
        await self._reply(Bulk(request.value(1)) if request.words[1:] else "PONG")

    async def _info(self, request: Request) -> None:
        lifecycle, status = self._node.lifecycle, await self._node.driver.totals()
        sections: dict[str, dict[str, object]] = {
            "Server": {
                "redis_version": REDIS_VERSION,
                "redis_mode": "standalone",
                "server_name": "kvorum",
                "kvorum_node": lifecycle.identity.member.name,
                "kvorum_zone": lifecycle.identity.member.zone,
                "process_id": os.getpid(),
                "uptime_in_seconds": (self._node.driver.clock.now_ms() - lifecycle.started_ms)
                // 1_000,
            },
            "Clients": {"connected_clients": self._stats.connections},
            "Memory": {"used_memory": status.used_bytes, "maxmemory": status.arena_bytes},
            "Persistence": {"loading": 0},
            "Stats": {
                "total_commands_processed": self._stats.commands.total(),
                "rejected_connections": self._stats.refused_connections,
                "keyspace_hits": self._stats.reads["hit"],
                "keyspace_misses": self._stats.reads["miss"],
            },
            "Replication": {"role": "master"},
            "Cluster": {"cluster_enabled": 0},
        }
        wanted = {word.lower() for word in request.words[1:]} or {b"all"}
        text = "\r\n".join(
            f"# {title}\r\n" + "".join(f"{name}:{value}\r\n" for name, value in values.items())
            for title, values in sections.items()
            if wanted & {title.lower().encode(), b"all", b"default", b"everything"}
        )
        await self._reply(text.encode())

    async def _config(self, request: Request) -> None:
        found: dict[bytes, Reply] = {}
        for word in request.words[2:]:
            pattern = compile_glob(word.lower())
            found |= {name: value for name, value in _SETTINGS.items() if pattern.fullmatch(name)}
            await asyncio.sleep(0)
        await self._reply(found)

    async def _command(self, request: Request) -> None:
        known = [name.encode() for name in (*KEY_COMMANDS, *_COMMANDS)]
        match [word.lower() for word in request.words[1:]] or [b"info"]:
            case [b"count"]:
                await self._reply(len(known))
            case [b"list"]:
                await self._reply([*known])
            case [b"info", *names]:
                await self._reply(ArrayStart(len(names or known)))
                for name in names or known:
                    await self._reply(_describe(name))
                    await asyncio.sleep(0)
            case [b"docs", *_]:
                await self._reply({})


class _Command(NamedTuple):
    """See `KeyCommand.arity`."""

    arity: int
    serve: Callable[[Session, Request], Awaitable[None]]


# ruff: disable[SLF001]  # the table is part of `Session`
_COMMANDS: Final[Mapping[str, _Command]] = {
    "auth": _Command(-2, Session._auth),
    "hello": _Command(-1, Session._hello),
    "client": _Command(-2, Session._client),
    "select": _Command(2, Session._select),
    "quit": _Command(-1, Session._quit),
    "multi": _Command(1, Session._multi),
    "exec": _Command(1, Session._exec),
    "discard": _Command(1, Session._discard),
    "dbsize": _Command(1, Session._dbsize),
    "scan": _Command(-2, Session._scan),
    "flushdb": _Command(-1, Session._flush),
    "flushall": _Command(-1, Session._flush),
    "ping": _Command(-1, Session._ping),
    "echo": _Command(2, Session._ping),
    "info": _Command(-1, Session._info),
    "config": _Command(-2, Session._config),
    "command": _Command(-1, Session._command),
}
# ruff: enable[SLF001]


def _describe(name: bytes) -> Reply:
    """Return a command's entry in the reply to COMMAND."""
    if (key_command := KEY_COMMANDS.get(keyword(name))) is not None:
        arity, _, writes, step = key_command
        flag = "write" if writes else "readonly"
        return [name, arity, [flag], 1, -1 if step else 1, step or 1, [], [], [], []]
    command = _COMMANDS.get(keyword(name))
    return None if command is None else [name, command.arity, [], 0, 0, 0, [], [], [], []]


def _check_arity(name: str, arity: int, words: list[bytes]) -> None:
    if name in _SUBCOMMANDS and words[1:]:
        subcommand = keyword(words[1])
        if subcommand not in _SUBCOMMANDS[name]:
            raise CommandError(
                f"ERR unknown subcommand '{quoted(words[1])}'. Try {name.upper()} HELP."
            )
        name, arity = f"{name}|{subcommand}", _SUBCOMMANDS[name][subcommand]
    if len(words) != arity and not len(words) >= -arity > 0:
        raise arity_error(name)


def _authenticates(name: str, words: list[bytes]) -> bool:
    return name == "auth" or (name == "hello" and b"AUTH" in map(bytes.upper, words))


def _selected_database(request: Request) -> int:
    if not 0 <= (database := integer(request.words[1])) < DATABASES_MAX:
        raise CommandError("ERR DB index is out of range")
    return database


def _flushed_databases(request: Request, current: NamespaceId) -> list[NamespaceId]:
    if [word.upper() for word in request.words[1:]] not in ([], [b"SYNC"], [b"ASYNC"]):
        raise CommandError(SYNTAX_ERROR)
    if request.words[0].lower() == b"flushdb":
        return [current]
    return [namespace_of(current.tenant, database) for database in range(DATABASES_MAX)]


def _check_name(name: bytes) -> bytes:
    if not _NAME.fullmatch(name):
        raise CommandError(
            "ERR Client names cannot contain spaces, newlines or special characters."
        )
    return name


def _scan_options(words: list[bytes]) -> tuple[int, re.Pattern[bytes], bytes]:
    """Return the COUNT, MATCH and TYPE of a SCAN."""
    count, pattern, kind = 10, b"*", b"string"
    for at in range(0, len(words), 2):
        match words[at].upper(), words[at + 1 : at + 2]:
            case b"COUNT", [word] if (count := integer(word)) > 0:
                pass
            case b"MATCH", [word]:
                pattern = word
            case b"TYPE", [word]:
                kind = word.lower()
            case _:
                raise CommandError(SYNTAX_ERROR)
    return min(count, 512), compile_glob(pattern), kind
