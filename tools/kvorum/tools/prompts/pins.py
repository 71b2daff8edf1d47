"""Makes, lists and ends the pins in the registry that applications and engines also use."""

from __future__ import annotations

import math
import random
import re
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Final, NamedTuple

from kvorum.client import AsyncAdmin, Client
from kvorum.client.lowlevel.chains import ChainOps
from kvorum.client.ops.pins.entries import COMMAND_PREFIX, label_of
from kvorum.client.ops.pins.tables import STORE_DEFAULT, SUFFIX, registered_namespaces
from kvorum.client.prompts import PinnedPrefixes, PromptStore
from kvorum.tools.connection import ConnectionOptions, run_admin
from kvorum.tools.errors import CommandError, NotFoundError, UsageError
from kvorum.tools.prompts.keys import PromptKeys
from kvorum.tools.prompts.prompt import Prompt

OWNER_DEFAULT: Final = "operator"
_STEM_CHARS_MAX: Final = 20
_SAVE_ATTEMPTS: Final = 3
"""A busy engine drops saves."""
_SAVE_WAIT_S: Final = 10.0


class PinSize(NamedTuple):
    """What the nodes have of a pin's blocks.

    Attributes:
        blocks: all that it needs.
        stored: those that are present, which have `size_bytes` in one copy.
        pinned: those that are protected.
        single_copy: see `BlockStat`.
    """

    blocks: int
    stored: int
    pinned: int
    size_bytes: int
    single_copy: int

    @classmethod
    def of(cls, chains: ChainOps, keys: Sequence[bytes]) -> PinSize:
        """Describe the blocks with these keys."""
        stats = [stat for stat in chains.stat(keys) if stat.reason is None]
        return cls(
            len(keys),
            len(stats),
            sum(bool(stat.pinned or stat.version) for stat in stats),  # a strong block needs no pin
            sum(stat.size_bytes for stat in stats),
            sum(stat.single_copy for stat in stats),
        )


class PinInfo(NamedTuple):
    """A registered pin. `expires_at` is a Unix time, or infinite."""

    namespace: str
    store: str
    owner: str
    name: str
    entry: str
    expires_at: float
    size: PinSize


def open_store(connection: ConnectionOptions, name: str) -> PromptStore:
    """Return the store that has the registry. The caller closes it."""
    return PromptStore(
        connection.endpoints,
        name=name,
        zone=connection.zone,
        token=connection.token,
        tls=connection.tls(),
        timeout_s=connection.timeout_s,
    )


def default_name(prompt: Prompt) -> str:
    """Return a name that shows the prompt's file, and ends with its digest."""
    stem = re.sub("[^a-z0-9]+", "-", prompt.file_stem.lower())[:_STEM_CHARS_MAX].strip("-")
    return f"{stem or 'prompt'}-{prompt.digest()}"


def pin(
    store: PromptStore,
    keys: PromptKeys,
    prompt: Prompt,
    *,
    owner: str,
    name: str,
    ttl_s: float = math.inf,
) -> tuple[PinInfo, int]:
    """Pin what later requests share with a prompt, once it is stored; also return its tokens.

    Raises:
        UsageError: it is too short for a hit.
        NotFoundError: it is not stored, and there is no server to compute it.
        CommandError: the server has not stored it.
    """
    registry = PinnedPrefixes(store, keys.client)
    registry.release_expired()  # first, because it fails at once during an outage
    if prompt.tokens is None:
        prefixes = prompt.prefixes(prompt.require_server().compute)
    else:
        prefixes = [prompt.tokens]
    longest = max(map(len, prefixes))
    if not (tokens := keys.hit_end(longest)):
        raise UsageError(
            f"the prefix has {longest} tokens, too few for a hit",
            limit=f"this model is cached in steps of {keys.step_tokens} tokens",
            hint=""
            if prompt.tokens or prompt.is_text
            else "only --with-turns adds a request's turns, up to a last one from the user",
        )
    blocks: dict[bytes, None] = {}
    for prefix in prefixes:
        blocks |= dict.fromkeys(_stored_blocks(registry, keys, prompt, prefix))
    entry, expires_at = f"{COMMAND_PREFIX}{owner}/{name}", time.time() + ttl_s
    registry.hold(entry, list(blocks), expires_at)
    size = PinSize.of(keys.chains, list(blocks))
    return PinInfo(keys.chains.namespace, store.name, owner, name, entry, expires_at, size), tokens


def _stored_blocks(
    registry: PinnedPrefixes, keys: PromptKeys, prompt: Prompt, prefix: list[int]
) -> list[bytes]:
    """Return the keys of the blocks that a hit on a prefix needs, once all are stored."""
    blocks = keys.of(prefix)
    if registry.is_stored(blocks, 0.0):
        return blocks
    if prompt.server is None:
        raise NotFoundError("the prefix is not fully stored; with --url, the server computes it")
    # Rows have a window or state before a prompt's last token. An engine that stores blocks may
    # save nothing for a short request whose blocks vLLM all has, so it gets a new block.
    added_tokens = 1 if keys.has_rows else keys.step_tokens + 1
    for _ in range(_SAVE_ATTEMPTS):
        added = random.choices(prefix, k=added_tokens)  # noqa: S311  # any valid ids
        prompt.server.compute(prompt.request, prefix + added)
        if registry.is_stored(blocks, _SAVE_WAIT_S):
            return blocks
    size = PinSize.of(registry.chains, blocks)
    raise CommandError(
        f"{prompt.server.url} has computed the prefix, but {registry.chains.namespace} has only "
        f"{size.stored} of its {size.blocks} blocks",
        hint="see the engine's log: it may use another namespace, or be unable to save",
    )


def list_pins(
    connection: ConnectionOptions,
    namespace: str | None,
    store: str | None,
    is_selected: Callable[[str, str], bool],
) -> list[PinInfo]:
    """Return the unexpired pins that are selected by owner and name.

    They are those of one namespace and one store, or with None of all.

    Raises:
        NotFoundError: the store has never recorded a pin.
        NamespaceNotFoundError: the namespace does not exist.
    """
    tables = [
        x.name for x in run_admin(connection, AsyncAdmin.namespaces) if x.name.endswith(SUFFIX)
    ]
    if store not in (None, STORE_DEFAULT) and f"{store}{SUFFIX}" not in tables:
        raise NotFoundError(f"no PromptStore with the name {store} has recorded a pin")
    names = [] if namespace is None else [namespace]
    if namespace is None and tables:
        with connection.existing(tables[0]) as client:
            names = sorted(ChainOps(client).run(registered_namespaces))
    pins: list[PinInfo] = []
    for name in names:
        with connection.existing(name) as client:
            pins += _pins_of(client, store, is_selected)
    return pins


def _pins_of(
    client: Client, store: str | None, is_selected: Callable[[str, str], bool]
) -> Iterator[PinInfo]:
    entries = client.run(client.core.pins.entries())
    for its_store, entry, held in sorted(entries, key=lambda one: (one.store, one.name)):
        label = label_of(entry)
        if label is None or held.expires_at <= time.time():
            continue
        if store in (None, its_store) and is_selected(*label):
            size = PinSize.of(ChainOps(client), held.keys)
            yield PinInfo(client.namespace, its_store, *label, entry, held.expires_at, size)


def unpin(connection: ConnectionOptions, pins: Sequence[PinInfo]) -> None:
    """End the pins that a user's description has matched.

    Raises:
        NotFoundError: there is none.
        UsageError: they have several owners, namespaces or stores.
    """
    if not pins:
        raise NotFoundError("no such pin; `kvorum pins` lists their names")
    places = sorted({f"{one.owner} in {one.namespace} (store {one.store})" for one in pins})
    if len(places) > 1:
        raise UsageError(
            f"several pins match: those of {', '.join(places)}",
            hint="pass --owner, --namespace or --store",
        )
    with connection.existing(pins[0].namespace) as client:
        for one in pins:
            client.run(client.core.pins.of_store(one.store).release(one.entry))
