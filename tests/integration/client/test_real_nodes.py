"""Real node processes, killed and stopped by signal in the middle of lookups, fetches and stores.

Goal: no wrong byte, no call hangs, and the work continues in the other zones.
Method: three zones of real nodes; threads store, look up and fetch without a pause while the
client's own zone is killed or stopped, and recovers.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from dataclasses import dataclass, field

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.client import Client, ClientSettings, NamespacePolicy
from tests.integration.support.clusters import MIB
from tests.integration.support.prompts import TIMEOUT_S, Prompt, same_kv
from tests.integration.support.settling import eventually
from tests.integration.support.values import TENSORS

pytestmark = pytest.mark.slow

SETTINGS = ClientSettings(
    lookup_budget_s=0.25, fetch_deadline_s=3.0, store_deadline_s=6.0, stall_s=0.5
)

BLOCKS = 6
VICTIM = "kvorum-a-0"


@pytest.fixture
def nodes() -> Iterator[LocalCluster]:
    """A cluster into which a test may inject faults."""
    with LocalCluster(LocalSettings(zones=3, memory_bytes=64 * MIB)) as running:
        yield running


def open_client(nodes: LocalCluster, zone: str) -> Client:
    return Client(
        nodes.endpoints,
        namespace="real",
        fingerprint=TENSORS,
        zone=zone,
        policy=NamespacePolicy(replicas=3),
        settings=SETTINGS,
    )


@dataclass
class Worker:
    """A thread that stores, looks up and fetches until it is stopped."""

    client: Client
    old: list[Prompt]
    end: threading.Event
    wrong: list[str] = field(default_factory=list)
    full: int = 0
    stored: int = 0

    def run(self) -> None:
        """Run the workload and record wrong results; no call may raise."""
        number = 0
        while not self.end.is_set():
            number += 1
            prompt = self.old[number % len(self.old)]
            fetched = self.client.fetch(self.client.lookup(prompt.tokens))
            if not same_kv(fetched, prompt):
                self.wrong.append(f"{number}: {fetched!r}")
            self.full += fetched.tokens == len(prompt.tokens)
            new = Prompt.draw(2, id(self) % 1_000, number)
            self.stored += bool(self.client.store(new.tokens, new.kv))


def further(workers: list[Worker], what: str) -> None:
    """Wait until every worker had two whole hits and two stores more than now."""
    goals = [(worker.full + 2, worker.stored + 2) for worker in workers]
    eventually(
        lambda: [(worker.full, worker.stored) for worker in workers],
        what,
        holds=lambda now: all(
            full >= goal[0] and stored >= goal[1]
            for (full, stored), goal in zip(now, goals, strict=True)
        ),
    )


@pytest.mark.parametrize("harm", ["kill -9", "SIGSTOP"])
def test_work_continues_through_the_loss_and_return_of_a_zone(
    nodes: LocalCluster, harm: str
) -> None:
    with open_client(nodes, "a") as near, open_client(nodes, "b") as far:
        for client in (near, far):
            client.connect(TIMEOUT_S)
        prompts = [Prompt.draw(BLOCKS, 5, at) for at in range(8)]
        for prompt in prompts:
            assert near.store(prompt.tokens, prompt.kv, deadline_s=TIMEOUT_S).stored == BLOCKS
        eventually(
            lambda: [len(s.zones) for p in prompts for s in near.stat(p.tokens)],
            "every block is in three zones",
            holds=lambda counts: min(counts) == 3,
        )
        end = threading.Event()
        workers = [Worker(client, prompts, end) for client in (near, near, far)]
        threads = [threading.Thread(target=worker.run) for worker in workers]
        for thread in threads:
            thread.start()
        further(workers, "work is under way")
        (nodes.kill if harm == "kill -9" else nodes.pause)(VICTIM)
        further(workers, "hits are served and stores are taken without the zone")
        (nodes.restart if harm == "kill -9" else nodes.resume)(VICTIM)
        further(workers, "work goes on with the zone")
        end.set()
        for thread in threads:
            thread.join(SETTINGS.store_deadline_s + TIMEOUT_S)
        assert not any(thread.is_alive() for thread in threads)
        for worker in workers:
            assert worker.wrong == []
        eventually(
            lambda: near.stat(prompts[0].tokens)[0].reason is None and near.status()[0].reachable,
            "the node is used again",
        )
