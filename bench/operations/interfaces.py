"""The Python clients, the Redis port and the command line."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import hiredis

from bench.operations.workload import CALL_S, Call, Interface, Prompt, require
from kvorum.client import AsyncClient, AsyncNamedValues, Client, NamedValues, prompts


def wait_replicated(client: Client) -> None:
    """Wait until no member has anything queued for another."""
    while any(peer.lag_entries for node in client.status() for peer in node.peers):
        time.sleep(0.01)


class PythonClient(Interface):
    """`Client`, or with `run` an `AsyncClient` whose calls that runs."""

    def __init__(
        self,
        client: Client | AsyncClient,
        settle: Call,
        run: Callable[[Any], Any] = lambda result: result,
    ) -> None:
        self.settle = settle  # type: ignore[method-assign]  # that of the deployment
        self._client: Any = client
        self._run = run
        is_async = isinstance(client, AsyncClient)
        self._values: Any = (AsyncNamedValues if is_async else NamedValues)(self._client)

    def store(self, prompt: Prompt) -> Call:
        """Store a prompt."""

        def call() -> None:
            result = self._run(self._client.store(prompt.tokens, prompt.blocks, deadline_s=CALL_S))
            require(result.stored + result.already_stored == len(prompt.blocks), "store")

        return call

    def _look_up(self, prompt: Prompt) -> Any:  # noqa: ANN401  # a hit
        hit = self._run(self._client.lookup(prompt.tokens, budget_s=CALL_S))
        require(hit.tokens == len(prompt.tokens), "lookup")
        return hit

    def lookup(self, prompt: Prompt) -> Call:
        """Look a prompt up whose keys the client may remember."""
        return lambda: self._look_up(prompt)

    def fetch(self, prompt: Prompt) -> Call:
        """Fetch a hit into a buffer that is in memory already."""
        hit, into = self._look_up(prompt), memoryview(bytearray(prompt.payload))

        def call() -> None:
            fetched = self._run(self._client.fetch(hit, into=into, deadline_s=CALL_S))
            require(fetched.tokens == len(prompt.tokens), "fetch")

        return call

    def pin(self, prompt: Prompt) -> Call:
        """Pin a prompt on all of its replicas."""
        count = len(prompt.blocks)
        return lambda: require(self._run(self._client.pin(prompt.tokens)) == count, "pin")

    def unpin(self, prompt: Prompt) -> None:
        """Undo `pin`."""
        self._run(self._client.unpin(prompt.tokens))

    def delete(self, prompt: Prompt) -> Call:
        """Delete a prompt on all nodes."""
        return lambda: require(
            not self._run(self._client.delete(prompt.tokens)).unconfirmed, "delete"
        )

    def put_named(self, prompt: Prompt) -> Call:
        """Write the payload as one value."""
        return lambda: require(
            self._run(self._values.put(prompt.name, prompt.payload)).applied, "put named"
        )

    def get_named(self, prompt: Prompt) -> Call:
        """Read that value."""
        size = prompt.payload.nbytes
        return lambda: require(
            len(self._run(self._values.get(prompt.name)).value) == size, "get named"
        )

    def remove_named(self, prompt: Prompt) -> None:
        """Delete that value."""
        self._run(self._values.delete(prompt.name))


class ErasingClient(PythonClient):
    """Adds `delete_user`, which exists only for `Client`."""

    def __init__(self, client: Client, settle: Call, store: prompts.PromptStore) -> None:
        super().__init__(client, settle)
        self._store = store

    def erase(self, prompt: Prompt) -> Call:
        """Erase a user who has one prompt."""
        self.file_under_user(prompt)
        count = len(prompt.blocks)
        return lambda: require(prompts.delete_user(self._store, prompt.name) == count, "erase")

    def file_under_user(self, prompt: Prompt) -> None:
        """Store a prompt as vLLM's connector does for the user with the prompt's name."""
        # ruff: disable[PLC0415]  # a baseline may lack owners
        from kvorum.client.ops.calls import writing_as
        from kvorum.client.prompts.records import hashed_name
        from kvorum.core.owners import pack_owner, user_tag, with_owner
        # ruff: enable[PLC0415]

        owner = pack_owner(0, user_tag(hashed_name(prompt.name, "user"), "chat"))
        with writing_as(with_owner("bench", owner)):
            self.store(prompt)()
        self.settle()


class Resp(Interface):
    """A pipeline of one command per block, to the Redis port or to Redis."""

    def __init__(self, port: int, settle: Call) -> None:
        self.settle = settle  # type: ignore[method-assign]  # that of the deployment
        self._socket = socket.create_connection(("127.0.0.1", port))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def _pipeline(self, name: bytes, prompt: Prompt, reply: Callable[[bytes], bytes]) -> Call:
        commands, replies = [], []
        for index, block in enumerate(map(bytes, prompt.blocks)):
            key = f"{prompt.name}:{index}".encode()
            words = (name, key, block) if name == b"SET" else (name, key)
            commands.append(hiredis.pack_command(words))
            replies.append(reply(block))
        request, wanted = b"".join(commands), b"".join(replies)
        received = bytearray(wanted)

        def call() -> None:
            self._socket.sendall(request)
            self._socket.recv_into(received, 0, socket.MSG_WAITALL)
            require(received == wanted, name.decode())

        return call

    def store(self, prompt: Prompt) -> Call:
        """SET."""
        return self._pipeline(b"SET", prompt, lambda _: b"+OK\r\n")

    def lookup(self, prompt: Prompt) -> Call:
        """EXISTS."""
        return self._pipeline(b"EXISTS", prompt, lambda _: b":1\r\n")

    def fetch(self, prompt: Prompt) -> Call:
        """GET."""
        return self._pipeline(b"GET", prompt, lambda block: b"$%d\r\n%s\r\n" % (len(block), block))

    def delete(self, prompt: Prompt) -> Call:
        """DEL."""
        return self._pipeline(b"DEL", prompt, lambda _: b":1\r\n")


class CommandLine(Interface):
    """The `kvorum` command, with the payload as a file. `client` prepares pins and erasures."""

    calls_max = 1

    def __init__(self, endpoints: str, namespace: str, client: PythonClient, scratch: Path) -> None:
        self.settle = client.settle  # type: ignore[method-assign]  # that of the deployment
        self._endpoints = endpoints
        self._namespace = f"--namespace={namespace}"
        self._client = client
        self._input, self._output = scratch / "input", scratch / "output"

    def _command(self, *words: object) -> Call:
        program = [sys.executable, "-m", "kvorum.cli.main", *map(str, words)]
        program += ["--endpoints", self._endpoints]
        return lambda: subprocess.run(program, stdout=subprocess.DEVNULL, check=True)

    def store(self, prompt: Prompt) -> Call:
        """`kvorum put`."""
        self._input.write_bytes(prompt.payload)
        return self._command("put", self._input, "--name", prompt.name)

    def lookup(self, prompt: Prompt) -> Call:
        """`kvorum lookup`."""
        return self._command("lookup", prompt.name)

    def fetch(self, prompt: Prompt) -> Call:
        """`kvorum get`."""
        self._output.unlink(missing_ok=True)
        return self._command("get", prompt.name, "-o", self._output)

    def put_named(self, prompt: Prompt) -> Call:
        """`kvorum named put`."""
        self._input.write_bytes(prompt.payload)
        return self._command("named", "put", prompt.name, self._input, self._namespace)

    def get_named(self, prompt: Prompt) -> Call:
        """`kvorum named get`."""
        return self._command("named", "get", prompt.name, self._namespace)

    def remove_named(self, prompt: Prompt) -> None:
        """Delete that value."""
        self._client.remove_named(prompt)


class FullCommandLine(CommandLine):
    """Adds `kvorum pin` and `erase`, which a baseline may lack."""

    _client: ErasingClient

    def pin(self, prompt: Prompt) -> Call:
        """`kvorum pin`."""
        self._client.store(prompt)()
        self._input.write_text(json.dumps(prompt.tokens.tolist()))
        return self._command("pin", self._namespace, "--token-ids-file", self._input)

    def unpin(self, prompt: Prompt) -> None:
        """Delete what `pin` has stored, which ends its pin."""
        self._client.delete(prompt)()

    def erase(self, prompt: Prompt) -> Call:
        """Erase a user who has one prompt."""
        self._client.file_under_user(prompt)
        return self._command("erase", "--user", prompt.name)
