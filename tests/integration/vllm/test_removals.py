"""What a removal by audits costs, in both formats, with the members' real ledger.

A healthy engine checks all KV that it loads, so any wrong byte fails the test.
"""

import itertools
from types import SimpleNamespace

import pytest

from kvorum.client.engines.shared.audit import link as audit_link
from kvorum.client.engines.shared.audit import quarantine
from kvorum.client.lowlevel import audit_calls
from kvorum.core.audit.ledger import Comparison, Opinion, Report
from tests.integration.support.audits import Auditor
from tests.integration.support.settling import eventually
from tests.integration.vllm import fake_engine, fleets
from tests.integration.vllm.fake_engine import tokens

SYSTEM = tokens(512, "system")
CHATS = [SYSTEM + tokens(385, at) for at in range(3)]
HIT = 896
both_formats = pytest.mark.parametrize("fleet", ["blocks", "windows"], indirect=True)
on_blocks = pytest.mark.parametrize("fleet", ["blocks"], indirect=True)
on_windows = pytest.mark.parametrize("fleet", ["windows"], indirect=True)


def fail(engine):
    engine.ranks[0].weights = "damaged"


def serve_all(engine, prompts):
    requests = [engine.add(prompt) for prompt in prompts]
    engine.settle()
    return [engine.starts[request.request_id][0] for request in requests]


class Fleet:
    """The engines of one model on one host. Two more, without a model, report to its ledger."""

    def __init__(self, start):
        self._start = start
        self._engines = []
        self._blocks = itertools.count(1)

    def start(self, **options):
        engine = self._start(**options)
        engine.side.auditor.link.known_ledger()  # a first request that misses would not wait
        self._engines.append(engine)
        return engine

    def forget(self, engine):
        self._engines.remove(engine)

    def remove(self, *findings):
        """Have both agree on findings, each a block, its writer, a key and its start."""
        reporter = Auditor(self._engines[0].side.client)
        opinions = tuple(Opinion(Comparison.DIFFERS, *finding, 128) for finding in findings)
        for engine in (1, 2):
            reporter.report(engine)  # it retries while the members are not ready
            reporter.client.run(reporter.calls.report(Report(engine, "witness", opinions)))
        _, ledger = reporter.report(1)
        assert {x.block for x in ledger.removals()} >= {x.block for x in opinions}
        for engine in self._engines:
            link = engine.side.auditor.link
            eventually(lambda link=link: link.ledger.epoch == ledger.epoch, poll_s=0.002)
        return ledger

    def remove_unrelated(self, writer=0xBAD, count=1):
        return self.remove(*((at, writer, at, 0) for at in itertools.islice(self._blocks, count)))

    def name(self, engine):
        """Make an engine a faulty writer, by blocks that no test uses."""
        writer = engine.side.auditor.engine
        assert writer in self.remove_unrelated(writer, 3).faulty_writers()


def stored(engine, prompt):
    """Return the `HitBlocks` that the cluster has of a prompt, whatever the ledger says."""
    side = engine.side
    request = fake_engine.FakeRequest(prompt)
    found = side.finder.find(prompt, side.lookups.keys.extras(request, ""))
    return side.finder.list_blocks(found, side.auditor.link.ledger.epoch)


def forget(engine):
    """Keep later requests from the engine's own caches."""
    engine.side.provenance.origins.invalidate_all()


@pytest.fixture
def fleet(request, shared_cluster, monkeypatch):
    monkeypatch.setattr(audit_link, "_DELETE_WAIT_S", 60.0)
    for module in (audit_calls, audit_link):
        monkeypatch.setattr(module, "SHARE_S", 30.0)
    monkeypatch.setattr(quarantine, "RETRY_S", 60.0)
    with fleets.engines(request.param, shared_cluster.endpoints) as start:
        yield Fleet(start)


class TestFaultyWriter:
    @both_formats
    def test_one_audit_keeps_its_right_prefix_for_all_engines(self, fleet):
        failing, healthy, auditor = fleet.start(), fleet.start(), fleet.start()
        own = [*tokens(256, "own"), 9]
        failing.serve([*SYSTEM, 9])
        for prompt in (*CHATS, own):
            healthy.serve(prompt)
        auditor.side.auditor.policy.admit_whole = lambda *_, **__: True
        auditor.serve(own)  # this match shows that it lacks the fault
        del auditor.side.auditor.policy.admit_whole
        fleet.name(failing)
        assert [auditor.serve(chat) for chat in CHATS] == [0, HIT, HIT]
        first = int(stored(auditor, SYSTEM).ids[0])
        eventually(lambda: healthy.side.auditor.link.find_matches([first]), poll_s=0.002)
        assert fleet.start().serve(CHATS[0]) == HIT

    @both_formats
    def test_its_wrong_prefix_is_never_loaded_and_takes_its_dependents(self, fleet):
        failing, dependent, healthy = fleet.start(), fleet.start(), fleet.start()
        fail(failing)
        failing.serve([*SYSTEM, 9])
        store_on_wrong_prefix(dependent, CHATS[:2])
        fleet.name(failing)
        assert healthy.serve(CHATS[0]) == 0
        assert healthy.side.auditor.link.ledger.epoch == 4  # it needed no further finding
        for chat in CHATS[:2]:
            eventually(lambda chat=chat: forget(healthy) or healthy.serve(chat) == HIT)

    @both_formats
    def test_only_its_wrong_blocks_are_deleted(self, fleet):
        failing, healthy = fleet.start(), fleet.start()
        failing.serve([*SYSTEM, 9])
        healthy.serve(CHATS[1])
        fail(failing)
        failing.serve(CHATS[0])
        fleet.name(failing)
        assert healthy.serve(CHATS[0]) == 0

        def end_of_its_blocks():
            blocks = stored(healthy, CHATS[0])
            return blocks.ends[blocks.select(writers=[failing.side.auditor.engine])].max()

        eventually(end_of_its_blocks, holds=lambda end: end == len(SYSTEM))
        healthy.serve(CHATS[1])  # a window of the system prompt may need another audit
        assert healthy.serve(CHATS[1]) == HIT
        assert stored(healthy, CHATS[1]).epochs.max() == 0

    @both_formats
    def test_an_engine_with_the_same_fault_cannot_confirm_its_blocks(self, fleet):
        failing, twin, healthy = fleet.start(), fleet.start(), fleet.start()
        fail(failing)
        fail(twin)
        failing.serve(CHATS[0])
        fleet.name(failing)
        shared = []
        twin.side.auditor.link.send_matches = lambda ids, _: shared.extend(ids)
        assert twin.serve(CHATS[0]) == 0
        ledger = healthy.side.auditor.link.ledger
        assert not twin.side.auditor._quarantine.suspects(stored(twin, CHATS[0]), ledger)
        assert not shared
        assert healthy.serve(CHATS[0]) == 0

    @on_blocks
    def test_an_engine_that_may_be_its_restart_cannot_confirm_its_blocks(self, fleet):
        failing, healthy = fleet.start(), fleet.start()
        fail(failing)
        failing.serve(CHATS[0])
        failing.side.auditor.close()
        fleet.forget(failing)
        fleet.name(failing)
        ids, writer = stored(healthy, CHATS[0]).ids.tolist(), failing.side.auditor.engine
        restarted = Auditor(healthy.side.client)
        restarted.client.run(restarted.calls.share_matches(ids, [writer], ()))
        assert healthy.serve(CHATS[0]) == 0

    @on_blocks
    def test_requests_wait_for_the_audit_of_their_shared_prefix(self, fleet):
        failing, healthy = fleet.start(), fleet.start()
        failing.serve([*SYSTEM, 9])
        for chat in CHATS:
            healthy.serve(chat)
        fleet.name(failing)
        assert sorted(serve_all(fleet.start(), CHATS)) == [0, HIT, HIT]

    @both_formats
    def test_a_request_that_cannot_audit_its_wrong_blocks_does_not_load_them(self, fleet):
        failing, healthy = fleet.start(), fleet.start()
        fail(failing)
        failing.serve(CHATS[0])
        fleet.name(failing)
        assert healthy.serve(CHATS[0], kv_transfer_params={"unknown": 1}) == 0

    @on_blocks
    def test_a_request_that_waits_for_pages_loads_once_the_audit_has_ended(self, fleet):
        failing, healthy = fleet.start(), fleet.start()
        failing.serve(CHATS[0])
        fleet.name(failing)
        waiting = fake_engine.FakeRequest(CHATS[0])
        healthy.side.arrived(waiting)
        state = healthy.side.state(waiting)
        assert eventually(lambda: healthy.side.lookups.poll(state)).suspects
        assert healthy.serve(CHATS[0]) == 0
        assert eventually(lambda: healthy.side.match(waiting, 0)) == HIT

    @on_windows
    def test_an_unverified_window_is_not_loaded_although_its_successor_has_matched(self, fleet):
        failing, healthy = fleet.start(), fleet.start()
        healthy.serve(CHATS[0])
        fail(failing)
        failing.serve([*SYSTEM, 9])  # the cluster lacks only the window
        fleet.name(failing)
        blocks = stored(healthy, CHATS[0])
        healthy.side.auditor._quarantine.observe_matches(blocks.ids[blocks.is_chained].tolist())
        forget(healthy)
        assert healthy.serve(CHATS[0][:700]) == 0

    @on_windows
    def test_a_deleted_pack_takes_the_single_rows_behind_it(self, fleet):
        engine = fleet.start()
        prompt = tokens(1_100, "conversation")
        for end in (700, 1_100):
            engine.serve(prompt[:end])
        blocks = stored(engine, prompt)
        engine.side.auditor.link.delete(blocks, range(blocks.index_at(512), len(blocks.keys)))
        left = stored(engine, prompt[:700])
        assert left.ends[left.is_chained].max() == 512

    @on_windows
    def test_a_removed_single_row_takes_the_pack_that_hides_it(self, fleet):
        writer, prompt = fleet.start(), tokens(1_100, "conversation")
        writer.serve(prompt[:1_000])
        blocks = stored(writer, prompt[:1_000])
        at = blocks.index_at(528)
        writer.serve(prompt)
        fleet.remove((int(blocks.ids[at]), 0, int(blocks.short_keys[at]), 528))
        assert fleet.start().serve(prompt) <= 512

    @on_blocks
    def test_a_running_audit_replaces_the_blocks_that_it_deletes(self, fleet):
        failing, healthy = fleet.start(), fleet.start()
        fail(failing)
        failing.serve(CHATS[0])
        fleet.name(failing)
        engine = healthy
        request = engine.add(CHATS[0], max_tokens=3_000)
        own = [healthy.side.auditor.engine] * (HIT // 128)
        engine.step_until(lambda: stored(healthy, CHATS[0]).writers.tolist() == own)
        engine.abort(request)
        engine.settle()

    @on_blocks
    def test_its_blocks_with_media_are_deleted_and_those_before_are_audited(self, fleet):
        failing, healthy = fleet.start(), fleet.start()
        failing.serve(CHATS[0])
        fleet.name(failing)
        image = SimpleNamespace(mm_position=SimpleNamespace(offset=600))
        blocks, ledger = stored(healthy, CHATS[0]), healthy.side.auditor.link.ledger
        left = healthy.side.auditor.screen(SimpleNamespace(mm_features=[image]), blocks, ledger)
        assert left.suspects == blocks.ids[:4].tolist()
        assert stored(healthy, CHATS[0]).ends[-1] == 512

    @on_windows
    @pytest.mark.parametrize("is_right", [True, False])
    def test_a_window_of_the_shared_prefix_is_compared_too(self, fleet, is_right):
        first, failing, dependent, healthy = (fleet.start() for _ in range(4))
        first.serve(SYSTEM + tokens(385, "first"))
        if not is_right:
            fail(failing)
        failing.serve([*SYSTEM, 9])  # the cluster lacks only the window
        if is_right:
            assert [dependent.serve(chat) for chat in CHATS] == [512] * 3
        else:
            store_on_wrong_prefix(dependent, CHATS)
        fleet.name(failing)
        cached = [healthy.serve(chat) for chat in CHATS]
        assert cached == [0, HIT, HIT] if is_right else max(cached) <= 512

    @on_windows
    def test_its_window_is_a_suspect_although_later_checkpoints_follow(self, fleet):
        failing, healthy = fleet.start(), fleet.start()
        healthy.serve(CHATS[0][:780])
        healthy.serve(CHATS[0])
        failing.serve([*SYSTEM, 9])  # the cluster lacks only the window
        fleet.name(failing)
        assert [healthy.serve_cold(CHATS[0]) for _ in range(2)] == [0, HIT]


def store_on_wrong_prefix(engine, prompts):
    """Store wrong KV under the name of an engine that is not faulty, as a wrong prefix causes."""
    fail(engine)
    engine.side.load_policy.should_load = lambda *_: False  # the fake would refuse to load wrong KV
    for prompt in prompts:
        engine.serve(prompt)


class TestUnrelatedRemoval:
    @on_windows
    def test_a_conversation_keeps_its_windows(self, fleet):
        engine, prompt = fleet.start(), tokens(1_200, "conversation")
        engine.serve(prompt[:330])
        fleet.remove_unrelated()
        cached = [forget(engine) or engine.serve(prompt[:end]) for end in (700, 730, 1_100)]
        assert cached == [320, 688, 720]

    @on_windows
    def test_a_prefix_that_is_stored_again_keeps_what_follows(self, fleet):
        engine = fleet.start()
        engine.serve(CHATS[0])
        fleet.remove_unrelated()
        blocks = stored(engine, CHATS[0])
        engine.side.auditor.link.delete(blocks.without(range(1, len(blocks.keys))), [0])
        fleet.start().serve(CHATS[0][:513])
        assert stored(engine, CHATS[0]).epochs[0] == 1
        assert fleet.start().serve(CHATS[0]) == HIT

    @pytest.mark.parametrize(
        ("fleet", "has_loaded"),
        [("blocks", False), ("blocks", True), ("windows", True)],
        indirect=["fleet"],
    )
    def test_an_engine_drops_its_own_caches_only_if_it_has_loaded_the_block(
        self, fleet, has_loaded
    ):
        writer, engine = fleet.start(), fleet.start()
        prompts = [[*tokens(256, name), 9] for name in ("loaded", "other")]
        for prompt in prompts:
            writer.serve(prompt)
        assert engine.serve(prompts[0]) == 256
        origins = [x.side.provenance.origins.get(None, "") for x in (writer, engine)]
        blocks = stored(writer, prompts[0 if has_loaded else 1])
        fleet.remove((int(blocks.ids[0]), int(blocks.writers[0]), *blocks.anchor(0)))
        for one in (writer, engine):
            one.serve([9, 9])
        assert [origin.is_valid for origin in origins] == [False, not has_loaded]

    @on_blocks
    def test_a_load_from_a_lookup_before_the_removal_is_undone(self, fleet):
        writer, reader = fleet.start(), fleet.start()
        fail(writer)
        writer.serve(CHATS[0])
        engine = reader
        request = engine.add(CHATS[0])
        eventually(reader.side.state(request).pending.done)
        # By another host's version of the first block, so that its writer is not suspected.
        fleet.remove((1, 0xBAD, *stored(reader, CHATS[0]).anchor(0)))
        engine.settle()
        assert engine.starts[request.request_id] == [0]

    @both_formats
    def test_a_lookup_that_misses_a_stored_prefix_does_not_replace_it(self, fleet, monkeypatch):
        engine = fleet.start()
        engine.serve(CHATS[0])
        fleet.remove_unrelated(count=3)  # that names a faulty writer
        late = fleet.start()
        finder = late.side.finder
        find = finder.find

        def find_nothing(*arguments):
            found = find(*arguments)
            return finder.without(found, set(finder.list_blocks(found, 0).keys))

        monkeypatch.setattr(finder, "find", find_nothing)
        assert late.serve(CHATS[1]) == 0
        reader = fleet.start()
        assert [reader.serve(chat) for chat in CHATS[:2]] == [HIT, HIT]

    @on_blocks
    def test_a_second_copy_of_a_prefix_keeps_the_epoch_of_the_first(self, fleet):
        fleet.start().serve([*SYSTEM, 9])
        other = fleet.start(host="host-1")
        eventually(lambda: len(stored(other, SYSTEM).keys) == 4)
        ledger = fleet.remove_unrelated(count=3)  # that names a faulty writer
        other.side.load_policy._uses_break_even = True
        other.side.load_policy.break_even.is_slower = lambda *_: True
        assert other.serve(CHATS[0]) == 0
        blocks = stored(other, CHATS[0])
        assert set(blocks.writers.tolist()) == {other.side.auditor.engine}
        assert blocks.epochs.tolist() == [0] * 4 + [ledger.epoch] * 3
