"""Conversations on a fleet in which GPUs fail at random times, and hosts and blocks are lost.

A seed fixes the requests, their routing, the faults and the random audits, under any rules.
"""

import contextlib
import logging
import random
from dataclasses import dataclass
from types import SimpleNamespace
from unittest import mock

from kvorum.client.engines.vllm.planning import auditor
from tests.sim.audits.cluster import Cluster
from tests.sim.audits.engine import LAYOUTS, Engine
from tests.sim.audits.release_0_6 import released_rules

REQUESTS = 600
CONVERSATIONS = 16
TOKENS_MAX = 2_000
REPAIR_AT = 0.6
"""The share of the requests after which all GPUs are right again."""
SHORT_AUDITS, WHOLE_AUDITS = 0.12, 0.04
"""Shares of the requests. A short run thus has as many as an engine has in some thousand."""


@dataclass
class Gpu:
    """If `fault` is not 0, it computes wrongly, or with `only_stores` damages what it saves."""

    host: int
    only_stores: bool
    fault: int = 0


class World:
    def __init__(self, seed, layout, auditor_class):
        self.cluster = Cluster()
        self._random = random.Random(seed)
        self._new_engine = lambda gpu: Engine(self.cluster, LAYOUTS[layout], gpu, auditor_class)
        self._hosts = self._random.choice([1, 2, 3])
        count = self._random.choice([4, 6])
        gpus = [Gpu(at % self._hosts, self._random.random() < 0.5) for at in range(count)]
        self._engines = [self._new_engine(gpu) for gpu in gpus]
        self._stickiness = self._random.choice([0.0, 0.9])
        system = self._tokens(200, 600)
        self._prefixes = [system, *(system + self._tokens(200, 500) for _ in range(2))]
        self._conversations = [self._new_conversation() for _ in range(CONVERSATIONS)]

    def run(self):
        failures = {
            self._random.randrange(REQUESTS // 2) for _ in range(self._random.choice([1, 2]))
        }
        failing = iter(self._random.sample(range(len(self._engines)), 2))
        for number in range(REQUESTS):
            if number in failures:
                self._engines[next(failing)].gpu.fault = number + 1
            if number == int(REPAIR_AT * REQUESTS):
                self._repair()
            self._disturb()
            self._serve()
            self.cluster.now_s += 1.0
            for engine in self._engines:
                if self._random.random() < 0.8:  # the ledger reaches the others later
                    engine.link.exchange()
        ledger = self.cluster.ledger
        self.cluster.counts["removals"] = len(ledger.removals())
        self.cluster.counts["faulty_writers"] = len(ledger.faulty_writers())
        return self.cluster.counts

    def _tokens(self, least, most):
        return self._random.choices(range(50_000), k=self._random.randint(least, most))

    def _new_conversation(self):
        prompt, home = (
            self._random.choice(self._prefixes),
            self._random.randrange(len(self._engines)),
        )
        return SimpleNamespace(prompt=prompt, home=home)

    def _serve(self):
        at = self._random.randrange(CONVERSATIONS)
        conversation = self._conversations[at]
        if len(conversation.prompt) > TOKENS_MAX:
            self._conversations[at] = conversation = self._new_conversation()
        if self._random.random() >= self._stickiness:
            conversation.home = self._random.randrange(len(self._engines))
        conversation.prompt = conversation.prompt + self._tokens(20, 260)
        engine, counts = self._engines[conversation.home], self.cluster.counts
        engine.store.is_late = self._random.random() < 0.005
        chance, policy = self._random.random(), engine.auditor.policy
        policy.admit = lambda *_, **__: chance < SHORT_AUDITS
        policy.admit_whole = lambda *_, **__: chance > 1 - WHOLE_AUDITS
        computed, taint = engine.serve(
            conversation.prompt, declines_remote=self._random.random() < 0.05
        )
        if not engine.gpu.fault:
            counts["computed_tokens"] += computed
            counts["wrong_answers"] += bool(taint)
            counts["wrong_answers_after_naming"] += self.cluster.is_known(taint, engine.link.ledger)

    def _disturb(self):
        """Restart an engine on its GPU, replace a host, or evict a few blocks."""
        chance, blocks = self._random.random(), self.cluster.blocks
        engine = self._random.randrange(len(self._engines))
        host, first_byte = self._random.randrange(self._hosts), self._random.randrange(256)
        if chance < 0.004:
            self._restart(engine)
        elif chance < 0.006:
            for key in list(blocks):
                self.cluster.drop(key, host)
        elif chance < 0.04:
            for key in [key for key in blocks if key[0] == first_byte]:
                self.cluster.drop(key, host)

    def _repair(self):
        for at, engine in enumerate(self._engines):
            if engine.gpu.fault:
                engine.gpu.fault = 0
                self._restart(at)

    def _restart(self, at):
        self._engines[at].auditor.close()
        self._engines[at] = self._new_engine(self._engines[at].gpu)


def simulate(seed, layout, *, is_released=False):
    """Return the counts of one run, with the present rules or those of 0.6.0."""
    with contextlib.ExitStack() as stack:
        auditor_class = stack.enter_context(released_rules()) if is_released else auditor.Auditor
        ids = SimpleNamespace(randbelow=random.Random(seed).randrange)
        clock = SimpleNamespace(monotonic=lambda: world.cluster.now_s)
        silent = logging.Logger("silent", logging.CRITICAL)  # noqa: LOG001  # outside of the tree
        metrics = mock.Mock(return_value=mock.Mock())
        stack.enter_context(
            mock.patch.multiple(
                auditor, secrets=ids, time=clock, _LOG=silent, process_metrics=metrics
            )
        )
        world = World(seed, layout, auditor_class)
        return world.run()
