# ruff: noqa: RUF001  # Chinese punctuation
import hashlib
import threading
from concurrent.futures import ThreadPoolExecutor

import httpx2
import numpy as np
import pytest

from kvorum.cli import LocalCluster
from kvorum.client.prompts import Embedder, ImageFeatures, PromptStore, SemanticCache
from kvorum.client.prompts.semantic import log
from kvorum.core.errors import InvalidArgumentError, KvorumError
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

SAME = Embedder(lambda _: [1.0, 0.0], "constant")  # leaves every decision to the verifier
HASHED = Embedder(lambda text: np.frombuffer(hashlib.sha512(text.encode()).digest(), "i1"), "hash")


def at_cosines(cosines):
    """Return an embedder that puts each text at the given cosine to any other text."""
    return Embedder(lambda t: [c := cosines.get(t, 1.0), (1 - c**2) ** 0.5], "cosines")


def test_a_paraphrase_hits_and_another_number_gives_only_a_hint(store):
    cache = SemanticCache(store, SAME)
    assert cache.put("How do I track order 17?", {"text": "包裹"}, model="m")
    assert cache.lookup("how can I track order 17", model="m").response == {"text": "包裹"}
    miss = cache.lookup("How do I track order 18?", model="m")
    assert not miss
    assert (miss.response, miss.hint, miss.rejected) == (None, "How do I track order 17?", "number")


def test_the_threshold_applies_to_the_exact_cosine(store):
    cache = SemanticCache(store, at_cosines({"above": 0.951, "below": 0.949}), verifier=False)
    cache.put("stored", 1, model="m")
    assert cache.lookup("above", model="m").similarity == pytest.approx(0.951)
    assert not cache.lookup("below", model="m")


def test_rejected_nearer_entries_do_not_hide_an_acceptable_one(store):
    cache = SemanticCache(store, at_cosines({"Please, convert 5 km to miles": 0.96}))
    for prompt in ["Convert 5 miles to km", *(f"Convert {n} km to miles" for n in range(6, 26))]:
        cache.put(prompt, "wrong", model="m")
    cache.put("Please, convert 5 km to miles", "right", model="m")
    assert cache.lookup("Convert 5 km to miles", model="m").response == "right"


def test_model_parameters_context_user_and_embedder_must_be_equal(store):
    cache = SemanticCache(store, SAME)
    chat = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Why pay?"}]
    scope = {"model": "m", "params": {"temperature": 0, "n": 1}, "context": "v1", "user": "ann"}
    cache.put(chat, "yes", **scope)
    reworded = [chat[0], {"role": "user", "content": [{"type": "text", "text": "why pay"}]}]
    assert cache.lookup(reworded, **scope | {"params": {"n": 1, "temperature": 0.0}})

    changes = [{"model": "n"}, {"params": {"n": 1}}, {"context": "v2"}, {"user": None}]
    misses = [cache.lookup(chat, **scope | change) for change in changes]
    others = (
        chat[1:],
        [{"role": "system", "content": "be brief"}, chat[1]],
        [chat[0], chat[1] | {"name": "bob"}],
        [chat[0], chat[1] | {"role": "tool"}],
    )
    misses += [cache.lookup(other, **scope) for other in others]
    misses.append(SemanticCache(store, Embedder(SAME.function, "other")).lookup(chat, **scope))
    assert [(miss.hit, miss.hint) for miss in misses] == [(False, None)] * 9


@pytest.mark.parametrize("text", ["long " * 10, "x" * 9000, "\ud800", ""], ids=len)
def test_a_text_without_a_vector_matches_only_itself(store, text):
    embedder = Embedder(lambda text: None if 20 < len(text) < 99 else [1, 0], "window")
    cache = SemanticCache(store, embedder, verifier=False)
    cache.put(text, 1, model="m")
    assert cache.lookup(text, model="m")
    assert not cache.lookup(text + "?", model="m")


def test_other_workers_see_puts_and_deletes(store, other_store):
    writer = SemanticCache(store, SAME)
    reader = SemanticCache(other_store, SAME, sync_interval_s=0.02)
    for prompt in ("Why pay?", "Please, why pay?", "Why wait?"):
        writer.put(prompt, prompt, model="m")
    eventually(
        lambda: all(reader.lookup(p, model="m") for p in ("why pay", "why wait")), "the puts"
    )
    assert writer.delete("why pay", model="m") == 2
    eventually(lambda: not reader.lookup("Why pay?", model="m"), "the delete")
    assert reader.lookup("why wait", model="m")


def test_entries_leave_the_window_by_age(store):
    cache = SemanticCache(store, SAME, ttl_s=0.2)
    assert cache.put("Why?", 1, model="m")
    eventually(lambda: not cache.lookup("Why?", model="m"), "expiry")


def test_entries_leave_the_window_by_count_and_old_pages_are_deleted(store, monkeypatch):
    monkeypatch.setattr(log, "PAGE_RECORDS", 3)
    writer, follower = (SemanticCache(store, HASHED, max_entries=6) for _ in range(2))
    for number in range(20):
        writer.put(str(number), number, model="m")
        if number % 4 == 3:
            follower.sync()
    for cache in (writer, follower, SemanticCache(store, HASHED, max_entries=6)):
        assert [n for n in range(20) if cache.lookup(str(n), model="m")] == [*range(14, 20)]
    assert len(store.table("semantic-index", quota_bytes=1).list()) == 3


def test_concurrent_writers_lose_nothing(store, other_store, monkeypatch):
    monkeypatch.setattr(log, "PAGE_RECORDS", 5)
    caches = [SemanticCache(each, HASHED) for each in (store, other_store)]
    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(lambda n: caches[n % 2].put(str(n), n, model="m"), range(40)))
    fresh = SemanticCache(store, HASHED)
    eventually(
        lambda: [fresh.lookup(str(n), model="m").response for n in range(40)] == [*range(40)],
        "all entries",
    )


def test_corrupt_or_misplaced_values_are_misses_and_a_corrupt_log_restarts(store):
    cache, follower = SemanticCache(store, SAME), SemanticCache(store, SAME)
    entries, index = (store.table(kind, quota_bytes=1) for kind in ("semantic", "semantic-index"))
    names = {}
    for user in ("ann", "bob"):
        cache.put("Why?", user, model="m", user=user)
        names[user] = (
            cache._query("Why?", {"model": "m", "user": user}).record["id"].tobytes().hex()
        )
    follower.sync()
    entries.put(names["ann"], entries.get(names["bob"]).value)
    entries.put(names["bob"], b"corrupt")
    assert not any(cache.lookup("Why?", model="m", user=user) for user in names)

    index.put(index.list()[0].name, b"corrupt")
    assert cache.get_or_compute("Why?", lambda: "new", model="m") == "new"
    follower.sync()
    assert follower.get_or_compute("why", pytest.fail, model="m") == "new"


def test_a_response_that_cannot_be_stored_is_still_returned(store, caplog):
    cache = SemanticCache(store, SAME)
    for response in (object(), "x" * (5 << 20)):
        assert cache.get_or_compute("Why?", lambda r=response: r, model="m") is response
    assert not cache.lookup("Why?", model="m")
    assert caplog.text.count("response not cached: type=object") == 1


def test_invalid_arguments_are_typed_errors(store):
    cache = SemanticCache(store, SAME)
    for call in (
        lambda: SemanticCache(store, SAME, threshold=95),
        lambda: SemanticCache(store, SAME, max_entries=0),
        lambda: SemanticCache(store, SAME, verifier=None),
        lambda: SemanticCache(store, len),
        lambda: SemanticCache(store, Embedder(lambda _: [np.nan, 1], "nan")).lookup("a", model="m"),
        lambda: cache.lookup("a"),
        lambda: cache.lookup("a", model="m", usr="ann"),
        lambda: cache.lookup([], model="m"),
        lambda: cache.lookup("a", model="m", params={"stop": {"."}}),
        lambda: cache.lookup("a", model="m", context=httpx2.QueryParams("id=1&id=2")),
        lambda: cache.put("a", object(), model="m"),
        lambda: cache.put("a", "x" * (5 << 20), model="m"),
    ):
        with pytest.raises(InvalidArgumentError):
            call()


def test_closing_the_cache_or_the_store_ends_the_thread(store, other_store):
    before = set(threading.enumerate())
    caches = [SemanticCache(each, SAME, sync_interval_s=0.01) for each in (store, other_store)]
    assert all(cache.sync() for cache in caches)
    threads = [t for t in set(threading.enumerate()) - before if t.name == "kvorum-semantic"]
    assert len(threads) == 2
    caches[0].close()
    other_store.close()
    eventually(lambda: not any(thread.is_alive() for thread in threads), "the threads' end")


def test_a_dead_cluster_is_a_miss_but_fails_a_delete():
    with LocalCluster() as cluster, PromptStore(cluster.endpoints) as store:
        cache, features = SemanticCache(store, SAME), ImageFeatures(store, "resnet")
        eventually(
            lambda: cache.put("Why?", "cached", model="m") and features.put(b"1", 0),
            "the first puts",
        )
        for member in cluster.members:
            cluster.kill(member.name)
        assert cache.get_or_compute("Why?", lambda: "computed", model="m") == "computed"
        assert features.get_or_compute(b"1", len) == 1
        assert not SemanticCache(store, SAME).put("Why?", 1, model="m")
        for delete in (lambda: cache.delete("Why?", model="m"), lambda: features.delete(b"1")):
            with pytest.raises(KvorumError):
                delete()


@pytest.mark.engine
@pytest.mark.release
def test_default_model_matches_in_english_and_chinese(store):
    pytest.importorskip("sentence_transformers")
    cache = SemanticCache(store)
    for stored, paraphrase, other in (
        ("How do I get from Rome to Milan?", "How can I get from Rome to Milan?", "Milan to Rome"),
        ("如何从广州去深圳？", "怎么从广州去深圳？", "从深圳去广州"),
    ):
        cache.put(stored, stored, model="m")
        assert cache.lookup(paraphrase, model="m").response == stored
        swapped = stored.replace("Rome to Milan", other).replace("从广州去深圳", other)
        assert cache.lookup(swapped, model="m").rejected == "order"

    unverified = SemanticCache(store, cache.embedder, verifier=False)
    preamble = "Read this report carefully. " * 40
    unverified.put(preamble + "Summarize it.", 1, model="m")
    assert unverified.lookup(preamble + "Summarize it.", model="m")
    assert not unverified.lookup(preamble + "Translate it.", model="m")
