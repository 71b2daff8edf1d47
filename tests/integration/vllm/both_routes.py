"""Fake engines of either route behind one interface."""

import contextlib
import secrets
from unittest import mock

from kvorum.client.engines.shared.audit import link
from tests.integration.vllm import direct_engine, tier_engine


class RouteEngine:
    """`serve` runs a request without the engine's own caches, and returns its cached tokens.

    `serve_warm` runs it with them.
    """

    def __init__(self, engine):
        self.engine = engine
        is_direct = isinstance(engine, direct_engine.Engine)
        self.side = engine.side if is_direct else engine.scheduler
        self.submit = engine.add if is_direct else engine.submit
        self.serve_warm = engine.serve if is_direct else engine.generate

    @property
    def meta(self):
        return self.side.client.core.operations.meta

    def serve(self, prompt, **fields):
        self.side.provenance.origins.invalidate_all()
        return self.serve_warm(prompt, **fields)


@contextlib.contextmanager
def engines(route, endpoints, directory, model=None, **defaults):
    """Yield a function that starts an engine. All of them serve one model, by default new.

    The route "tier" has a sliding window, and "tier-full" only full attention.
    """
    model = model or secrets.token_hex(8)
    with contextlib.ExitStack() as stack:
        stack.enter_context(mock.patch.object(link, "_FIRST_LEDGER_WAIT_S", 60.0))

        def start(ranks=1, **more):
            options = {"host": "host-0", "break_even": False} | defaults | more
            if route == "direct":
                options |= {"endpoints": endpoints, "weights_revision": model}
                engine = direct_engine.Engine(secrets.token_hex(8), ranks=ranks, **options)
            else:
                if ranks > 1:
                    options["shares"] = directory / secrets.token_hex(4)
                    options["shares"].mkdir()
                if route == "tier-full":
                    options["windows"] = (None,)
                engine = tier_engine.TierEngine(endpoints, model, **options)
            return RouteEngine(stack.enter_context(contextlib.closing(engine)))

        yield start
