"""Tool results are computed once across threads, tasks and workers; bad ones are not cached."""

import asyncio
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial, wraps

import pytest

from kvorum.client.prompts import ToolCache
from kvorum.core.errors import InvalidArgumentError

pytestmark = pytest.mark.slow

COUNT = {"$defs": {"count": {"type": "integer"}}, "$ref": "#/$defs/count"}


@pytest.fixture
def tools(store):
    return ToolCache(store)


@pytest.fixture
def workers(tools, other_store):
    return tools, ToolCache(other_store)


def cached(tools, function, **options):
    return tools.cached(**{"ttl_s": 600, "name": "tool", **options})(function)


def counter():
    numbers = itertools.count(1)
    return lambda *_args, **_kwargs: next(numbers)


def search(query, limit=10, session=None):
    return {"query": query, "limit": limit, "at": time.time_ns(), "has_session": bool(session)}


def for_user(user, function):
    return wraps(function)(lambda query: [user, function(query)])


@pytest.mark.smoke
def test_equal_calls_share_a_result_between_workers(workers):
    first, second = (one.cached(ttl_s=600, ignore=["session"])(search) for one in workers)
    result = first({"a": 1, "b": "中"}, session=object())
    assert second(limit=10, query={"a": 1, "b": "中"}) == result
    assert second({"a": 1, "b": "中"}, 11)["at"] != result["at"]
    assert (+workers[1].stats, second.__name__) == ({"hits": 1, "misses": 1}, "search")
    assert workers[1].invalidate(second, {"b": "中", "a": 1})
    assert first({"a": 1, "b": "中"})["at"] != result["at"]


def test_names_and_schemas_separate_results(tools):
    count = counter()
    variants = [{}, {"name": "other"}, {"schema": COUNT}, {}]
    assert [cached(tools, count, **options)() for options in variants] == [1, 2, 3, 1]


def test_the_decorator_needs_a_ttl(dead_store):
    with pytest.raises(InvalidArgumentError, match="ttl_s is a function"):
        ToolCache(dead_store).cached(search)


def test_results_expire(tools):
    count = cached(tools, counter(), ttl_s=0.05)
    assert count() == 1
    time.sleep(0.06)
    assert count() == 2


@pytest.mark.parametrize("result", [None, "", 0, [], {"a": " " * 100_000}])
def test_empty_and_large_results_are_cached(tools, result):
    results = iter([result])
    tool = cached(tools, lambda: next(results))
    assert [tool(), tool()] == [result, result]


@pytest.mark.parametrize(
    "bad",
    ["secret", (1,), {1: 2}, float("inf"), b"x", "x" * (5 << 20)],
    ids=lambda value: repr(value)[:10],
)
def test_invalid_results_are_returned_but_not_cached(tools, bad, caplog):
    results = iter([bad, 1, 2])
    tool = cached(tools, lambda: next(results), schema=COUNT if bad == "secret" else None)
    assert [tool(), tool(), tool()] == [bad, 1, 1]
    assert "tool result not cached" in caplog.text
    assert "secret" not in caplog.text


def test_errors_are_not_cached_and_release_the_claim(workers):
    with pytest.raises(ZeroDivisionError):
        cached(workers[0], lambda: 1 // 0, wait_s=3600)()
    assert cached(workers[1], lambda: 5, wait_s=3600)() == 5


def test_concurrent_threads_of_two_workers_compute_once(workers):
    count = counter()

    def slow():
        time.sleep(0.2)
        return [count()]

    with ThreadPoolExecutor(8) as pool:
        results = list(pool.map(lambda tools: cached(tools, slow)(), workers * 4))
    assert results == [[1]] * 8
    assert len(set(map(id, results))) == 8


async def test_concurrent_tasks_of_two_workers_compute_once(workers):
    count = counter()

    async def slow():
        await asyncio.sleep(0.2)
        return count()

    assert await asyncio.gather(*(cached(tools, slow)() for tools in workers * 50)) == [1] * 100


async def test_async_tools_do_not_use_the_default_executor(tools):
    count = counter()

    async def answer():
        return count()

    loop = asyncio.get_running_loop()
    loop.set_default_executor(unusable := ThreadPoolExecutor(1))
    unusable.shutdown()
    tool = cached(tools, answer)
    assert [await tool(), await tool()] == [1, 1]


async def test_a_waiter_takes_over_from_a_cancelled_caller(tools):
    count, started = counter(), asyncio.Event()

    async def hangs_once():
        if (number := count()) == 1:
            started.set()
            await asyncio.sleep(3600)
        return number

    tool = cached(tools, hangs_once, wait_s=3600)
    first = asyncio.create_task(tool())
    await started.wait()
    second, third = asyncio.create_task(tool()), asyncio.create_task(tool())
    await asyncio.sleep(0)
    second.cancel()
    await asyncio.sleep(0.01)
    first.cancel()
    assert await third == 2


async def test_a_task_that_is_cancelled_while_it_claims_releases_the_claim(tools, monkeypatch):
    async def answer():
        return 1

    def late_put(*args, **options):
        claiming.set()
        cancelled.wait(60)
        claim = put(*args, **options)
        claimed.set()
        return claim

    tool, put = cached(tools, answer, wait_s=3600), tools._table.put
    claiming, cancelled, claimed = (threading.Event() for _ in range(3))
    monkeypatch.setattr(tools._table, "put", late_put)
    task = asyncio.create_task(tool())
    await asyncio.to_thread(claiming.wait, 60)
    task.cancel()
    await asyncio.wait([task])
    cancelled.set()
    await asyncio.to_thread(claimed.wait, 60)
    assert await tool() == 1


@pytest.mark.parametrize("action", ["invalidate", "time out"])
@pytest.mark.parametrize("worker", [0, 1])
def test_a_superseded_call_does_not_store_its_result(workers, action, worker):
    started, finish = threading.Event(), threading.Event()

    def stuck():
        started.set()
        finish.wait(60)
        return "old"

    wait_s = 0.1 if action == "time out" else 3600
    with ThreadPoolExecutor(1) as pool:
        old = pool.submit(cached(workers[0], stuck, wait_s=wait_s))
        started.wait(60)
        tool = cached(workers[worker], lambda: "new", wait_s=wait_s)
        if action == "invalidate":
            workers[worker].invalidate(tool)
        assert tool() == "new"
        finish.set()
    assert (old.result(), tool()) == ("old", "new")


def test_a_full_quota_or_failed_cluster_only_disables_caching(store, dead_store, monkeypatch):
    monkeypatch.setattr("kvorum.client.prompts.tools.QUOTA_BYTES", 3_000)
    count = cached(ToolCache(store), counter())
    assert [count(x) for x in "abcabc"] == [1, 2, 3, 1, 2, 4]
    count = cached(ToolCache(dead_store), counter())
    assert [count(), count()] == [1, 2]
    assert dead_store.failures == 2


@pytest.mark.parametrize(
    "function",
    [lambda: 1, counter(), partial(search, "a"), {}.get, for_user("ann", search)],
    ids="abcde",
)
def test_functions_with_hidden_state_need_a_name(dead_store, function):
    with pytest.raises(InvalidArgumentError, match="pass name="):
        ToolCache(dead_store).cached(ttl_s=1)(function)


@pytest.mark.parametrize(
    "options",
    [
        {"ttl_s": 0},
        {"ignore": ["sesion"]},
        {"schema": {"type": "text"}},
        {"schema": "{}"},
        {"schema": {"properties": {"a": {"$ref": "http://127.0.0.1:1/a.json"}}}},
        {"schema": {"items": {"$ref": "#/$defs/absent"}}},
    ],
)
def test_invalid_options_fail_at_decoration(dead_store, options):
    with pytest.raises(InvalidArgumentError, match=next(iter(options))):
        cached(ToolCache(dead_store), search, **options)
