"""Starts the fake engines of one model, of any kind."""

import contextlib
import secrets
from unittest import mock

from kvorum.client import Client, ClientSettings
from kvorum.client.engines.shared.audit import link
from tests.integration.support.prompts import Prompt
from tests.integration.support.prompts import store as store_prompt
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS
from tests.integration.vllm.fake_engine import WINDOW_TOKENS, Engine
from tests.integration.vllm.fakes import FULL, STATE

GROUPS = {
    "blocks": None,
    "windows": (FULL, WINDOW_TOKENS),
    "state": (FULL, STATE),
    "full rows": (FULL,),
    "only windows": (WINDOW_TOKENS,),
}
"""By the kind of a model. All but the first store rows."""


class FleetEngine(Engine):
    """It holds the adapter "first"."""

    def __init__(self, **options):
        super().__init__(secrets.token_hex(8), **options)
        self.swap_adapter("first")

    @property
    def meta(self):
        return self.side.client.core.operations.meta

    def serve_cold(self, prompt, **fields):
        """Like `serve`, without a hit in the engine's own cache."""
        self.side.provenance.origins.invalidate_all()
        return self.serve(prompt, **fields)


@contextlib.contextmanager
def engines(kind, endpoints, model=None, **defaults):
    """Yield a function that starts an engine. All of them serve one model, by default new."""
    common = {"endpoints": endpoints, "host": "host-0", "break_even": False, "groups": GROUPS[kind]}
    common["weights_revision"] = model or secrets.token_hex(8)
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.object(link, "_FIRST_LEDGER_WAIT_S", 60.0))

        def start(ranks=1, **more):
            engine = FleetEngine(ranks=ranks, **common | defaults | more)
            return stack.enter_context(contextlib.closing(engine))

        yield start


def wait_until_published(endpoints, writer_host, reader_host):
    """Wait until the reader can find the writer's blocks, which a host publishes in order."""
    marker = Prompt.draw(1, 0)
    options = {"namespace": secrets.token_hex(8), "fingerprint": TENSORS}
    with (
        Client(endpoints, settings=ClientSettings(host=writer_host), **options) as writer,
        Client(endpoints, settings=ClientSettings(host=reader_host), **options) as reader,
    ):
        store_prompt(writer, marker)
        eventually(lambda: reader.lookup(marker.tokens).tokens)
