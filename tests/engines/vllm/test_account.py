"""Provokes each cause of the account with real vLLM, and compares the sum with vLLM's own."""

import secrets
import threading
from collections import Counter

import pytest

from kvorum.cli import LocalCluster, LocalSettings
from kvorum.cli.main import run
from kvorum.client.engines.shared.audit.sampler import REQUEST_KEY
from kvorum.client.engines.vllm.planning import lookups
from tests.engines.vllm.engine import FixedFetchTime, intercept, sampling, start
from tests.engines.vllm.models import save_family, tokens
from tests.engines.vllm.test_supply import counted_by_vllm
from tests.integration.support.settling import eventually
from tests.integration.support.supply import push_to_disk, status_json
from tests.integration.support.usage import flush

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PROMPT, HIT = 570, 512
"""A whole pack, because a lookup of rows learns of a loss only to a pack."""
TAIL = {"new": PROMPT - HIT}
SALT = secrets.token_hex(8)


@pytest.fixture
def cluster():
    with LocalCluster(
        LocalSettings(zones=1, hosts=3, start_s=600, memory_bytes=32 << 20)
    ) as running:
        yield running


def account_of(engine, prompt, *, forget=True, **params):
    if forget:
        engine.forget()
    extra = {"kv_transfer_params": {"kvorum": {"account": True}, **params}}
    request = {"prompt_token_ids": prompt, "cache_salt": SALT}
    (result,) = engine.llm.generate([request], sampling(2, extra_args=extra), use_tqdm=False)
    engine.settle()
    return result.kv_transfer_params["kvorum"]["account"]


@pytest.mark.parametrize("kind", ["llama", "gemma3_text"], ids=["blocks", "rows"])
def test_each_cause_has_its_tokens(cluster, tmp_path, capsys, monkeypatch, kind):  # noqa: PLR0915  # one engine
    model = save_family(tmp_path, kind)
    own, moved, evicted, stalled, lost = (tokens(PROMPT, seed) for seed in range(5))
    for host, prompts in (("host-0", [evicted]), ("host-1", [moved, stalled, lost])):
        with start(model, cluster, {"host": host}, served_model_name="writer") as engine:
            engine.generate_all(prompts, cache_salt=SALT)
            namespace = engine.client.namespace
    push_to_disk(cluster, capsys, namespace, "host-0")  # it has no drives
    options = {"host": "host-2", "audit": "doctor"}  # it audits only a marked request
    named = {"served_model_name": "reader", "disable_log_stats": False}
    expected = Counter(new=4 * PROMPT)

    def check(prompt, entries, **fields):
        assert account_of(engine, prompt, **fields) == entries
        expected.update(entries)

    with start(model, cluster, options, **named) as engine:
        check(own, {"new": PROMPT})
        check(own, {"gpu": HIT, **TAIL}, forget=False)
        check(own, {"memory": HIT, **TAIL})
        check(moved, {"remote": HIT, **TAIL}, forget=False)
        check(evicted, {"evicted": HIT, **TAIL})
        check(own, {"bypassed": HIT, **TAIL}, max_load_tokens=0)

        audited = account_of(engine, own, **{REQUEST_KEY: True})
        assert audited["audited"] + audited.get("memory", 0) == HIT
        expected.update(audited)

        slow = engine.scheduler.load_policy.break_even = FixedFetchTime(1e3)
        slow.observe_prefill(HIT, 1.0)
        for _ in range(3):
            slow.observe_fetch(HIT, 0)
        check(own, {"not_worth_loading": HIT, **TAIL})
        engine.scheduler.load_policy.break_even = FixedFetchTime()

        with monkeypatch.context() as patch:
            patch.setattr(lookups, "_LOOKUP_WAIT_S_MAX", 0.05)
            released, finder = threading.Event(), type(engine.scheduler.finder)
            intercept(patch, "find", lambda *_: released.wait(120), finder)
            check(own, {"too_slow": HIT, **TAIL})
            released.set()

        cluster.pause("host-1")
        check(stalled, {"unreachable": HIT, **TAIL})
        cluster.kill("host-1")
        check(lost, {"unreachable": HIT, **TAIL})

        resets = engine.scheduler.auditor.resets
        assert run(["namespace", "invalidate", "reader", "--endpoints", cluster.endpoints[0]]) == 0
        eventually(lambda: engine.scheduler.auditor.resets > resets, "the engine's notice")
        check(own, {"removed": HIT, **TAIL})

        flush(engine.client)
        (reported,) = (one for one in status_json(cluster, capsys)["models"] if one["names"])
        assert +Counter(reported["last_hour"]["tokens"]) == expected
        assert expected.total() == 4 * PROMPT + counted_by_vllm(engine)["prompt_tokens"]
        assert (reported["names"], reported["engines"]["serving"]) == (["reader", "writer"], 1)
