"""Three healthy engines and a faulty one answer questions about shared documents, concurrently.

`python -m tests.engines.vllm.faulty_fleet MODEL FAULT OPTIONS` prints JSON as its last line.
OPTIONS are the connector's, as JSON. The audit has its defaults.
"""

import json
import random
import sys
import time
from types import SimpleNamespace

import numpy as np

from kvorum.client.engines.vllm.transfer.cpu import CpuPages
from kvorum.client.engines.vllm.worker import saves, stored
from tests.engines.vllm.engine import start
from tests.engines.vllm.faults import wrong_layers
from tests.engines.vllm.models import tokens
from tests.engines.vllm.parallel.processes import Forked

SYSTEM = tokens(256, "system")
DOCUMENTS = 6
QUESTIONS = 2
HIT = 1_792
ROUNDS_PER_NEW_DOCUMENT = 16
ROUNDS_MAX = 900
MEASURED_ROUNDS = 60


def prompt_of(document, question):
    return SYSTEM + tokens(1_280, f"document {document}") + tokens(270, f"question {question}")


class Member:
    """An engine in a process of its own."""

    def __init__(self, model, options):
        self._context = start(model, SimpleNamespace(endpoints=[None]), options, block_size=32)
        self._engine = self._context.__enter__()

    def answer(self, prompt):
        output = self._engine.generate(prompt, max_tokens=2)
        return output.token_ids, output.cached_tokens

    def right_answer(self, prompt):
        self._engine.scheduler.save_policy.is_enabled = False
        output = self._engine.recompute(prompt, max_tokens=2)
        self._engine.scheduler.save_policy.is_enabled = True
        return output.token_ids

    def describe(self):
        auditor = self._engine.scheduler.auditor
        return {
            "id": f"{auditor.engine:06x}",
            "state": auditor.state,
            "epoch": auditor.link.ledger.epoch,
            "format": self._engine.format,
        }

    def compute_wrongly(self):
        self._fault = wrong_layers(0.5)
        self._fault.__enter__()

    def read_wrongly(self):
        """Change the sign of all KV after its checksums have been verified."""
        load = CpuPages.load

        def negate(result, buffers):
            for buffer in buffers:
                np.frombuffer(buffer, np.uint32)[:] ^= 1 << 31
            return result

        for_audits = {"fetch": lambda *x: negate(stored.fetch(*x), x[4])}
        saves.stored = SimpleNamespace(**vars(stored) | for_audits)
        CpuPages.load = lambda *x: negate(load(*x), x[0]._runs(x[3]))


class Traffic:
    """Rounds in which each engine gets one request. The last engine is the faulty one."""

    def __init__(self, engines):
        self.engines = engines
        self.documents = list(range(DOCUMENTS))
        self.answers = []
        """Whether each answer of a healthy engine was right, and its cached tokens."""
        self._random = random.Random(0)
        self._expected = {}

    def send(self, requests):
        for request in set(requests.values()) - self._expected.keys():
            self._expected[request] = self.engines[0].call(Member.right_answer, prompt_of(*request))
        for at, request in requests.items():
            self.engines[at].send(Member.answer, prompt_of(*request))
        for at, request in requests.items():
            output, cached = self.engines[at].receive()
            if at < 3:
                self.answers.append((output == self._expected[request], cached))

    def round(self):
        choose = self._random.choice
        self.send({at: (choose(self.documents), choose(range(QUESTIONS))) for at in range(4)})

    def ask_everything(self):
        for question in range(QUESTIONS):
            for document in self.documents:
                self.send({document % 3: (document, question)})

    def replace_document(self):
        """The faulty engine is the first to get it. Others compute a question on its KV."""
        document = max(self.documents) + 1
        self.documents[document % 3] = document
        self.send({3: (document, 0)})

    def take_summary(self):
        answers, self.answers = self.answers, []
        return {
            "answers": len(answers),
            "wrong": sum(not is_right for is_right, _ in answers),
            "hits": round(sum(cached for _, cached in answers) / (HIT * len(answers)), 3),
        }


def run(engines, fault):
    traffic, faulty = Traffic(engines), engines[-1]
    traffic.ask_everything()
    traffic.take_summary()
    faulty.call(Member.compute_wrongly if fault == "writer" else Member.read_wrongly)
    started_s = time.monotonic()
    for number in range(ROUNDS_MAX):
        if fault == "writer" and number % ROUNDS_PER_NEW_DOCUMENT == 0:
            traffic.replace_document()
        traffic.round()
        seen = faulty.call(Member.describe)
        if seen["state"] == "faulty_writer" or (fault == "reader" and seen["state"] != "serving"):
            break
    result = {"seconds": round(time.monotonic() - started_s), "during": traffic.take_summary()}
    traffic.ask_everything()
    traffic.ask_everything()
    result["stopped_as"] = seen["state"]
    result["recovery"] = traffic.take_summary()
    for _ in range(MEASURED_ROUNDS):
        traffic.round()
    result["after"] = traffic.take_summary()
    return result | {"engines": [engine.call(Member.describe) for engine in engines]}


def main(model, fault, options):
    hosts = [json.loads(options) | {"host": f"host-{at % 2}"} for at in range(4)]
    engines = [Forked(lambda own=own: Member(model, own)) for own in hosts]
    try:
        result = run(engines, fault)
    finally:
        for engine in engines:
            engine.kill()
    sys.stdout.write(f"\n{json.dumps(result)}\n")


if __name__ == "__main__":
    main(*sys.argv[1:])
