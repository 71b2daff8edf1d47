"""What a router knows from one engine's KV events, by the rules of Dynamo and llm-d."""

from collections import Counter

import msgspec
from vllm.config import KVEventsConfig

FULL_KINDS = ("full_attention", "mla_attention")


def events_config():
    return KVEventsConfig(enable_kv_cache_events=True, publisher="null")


class Router:
    """Identifies a page by its adapter's name, its salt and its tokens, and not by its hash."""

    def __init__(self, scheduler):
        self.events = []
        self._page_tokens = 0
        self.restart()
        scheduler.kv_event_publisher.publish = self._receive

    def restart(self):
        self._prefixes = {}
        self._held = {}
        self._host_stores = Counter()

    def hashes(self, prompt, medium="CPU"):
        """Return the hashes under which one tier has the pages of a prompt."""
        ends = range(self._page_tokens, len(prompt) + 1, self._page_tokens)
        return [self._held[medium, (None, None, *prompt[:end])] for end in ends]

    def credit(self, prompt, medium="CPU", adapter=None, salt=None):
        """Return the leading tokens that the router expects in one tier."""
        end, size = 0, self._page_tokens
        while size and end + size <= len(prompt):
            if (medium, (adapter, salt, *prompt[: end + size])) not in self._held:
                break
            end += size
        return end

    def _receive(self, batch):
        for event in msgspec.msgpack.decode(msgspec.msgpack.encode(batch))[1]:
            self.events.append(event)
            if event["type"] == "AllBlocksCleared":
                self._held.clear()
                self._host_stores.clear()
            elif event["type"] == "BlockRemoved":
                self._remove(event)
            elif event["token_ids"] and event.get("kv_cache_spec_kind") in FULL_KINDS:
                self._store(event)

    def _store(self, event):
        size = self._page_tokens = event["block_size"]
        medium, group, hashes = event["medium"], event["group_idx"], event["block_hashes"]
        assert len(event["token_ids"]) == size * len(hashes) == size * len(event["extra_keys"])
        if event["parent_block_hash"] is None:
            salts = set(event["extra_keys"][0] or ()) - {event["lora_name"]}
            prefix = (event["lora_name"], min(salts, default=None))
        elif (prefix := self._prefixes.get((group, event["parent_block_hash"]))) is None:
            return
        for count, page in enumerate(hashes, 1):
            self._prefixes[group, page] = (*prefix, *event["token_ids"][: count * size])
            self._held[medium, self._prefixes[group, page]] = page
            if medium == "CPU":
                self._host_stores[page] += 1
                assert self._host_stores[page] == 1, "llm-d needs a removal for each store"

    def _remove(self, event):
        for page in event["block_hashes"]:
            self._held.pop((event["medium"], self._prefixes.get((event["group_idx"], page))), None)
            if event["medium"] == "CPU":
                self._host_stores.pop(page, None)
