"""`delete_user` deletes one user's data in every feature, and reports what is unconfirmed."""

import pickle

import pytest

from kvorum.cli import LocalCluster
from kvorum.client import prompts
from kvorum.core.errors import InvalidArgumentError, UnavailableError
from tests.integration.localities.blocks import compute, open_client, present, text
from tests.integration.support.settling import eventually

pytestmark = pytest.mark.slow

SAME = prompts.Embedder(lambda _: [1.0, 0.0], "constant")


def test_every_feature_and_namespace_loses_only_that_users_data(site, store, other_store, client):
    calls = []

    @prompts.ToolCache(store).cached(600, name="orders", user="customer")
    def orders(customer):
        calls.append(customer)
        return []

    def found(user):
        images = (features.get(b"1", level, user=user) for level in ("embedding", "compliance"))
        return [cache.lookup("Why?", model="m", user=user).response, *images]

    features, users = prompts.ImageFeatures(store, "encoder"), (7, "bob", None)
    with prompts.SemanticCache(store, SAME) as cache, site.client(namespace="second") as second:
        for user in users:
            orders(user)
            cache.put("Why?", str(user), model="m", user=user)
            features.get_or_compute(b"1", lambda _, user=user: str(user), user=user)
            features.put(b"1", str(user), "compliance", user=user)
        for one in (client, second):
            index = prompts.ConversationIndex(prompts.PinnedPrefixes(store, one))
            index.record(7, "1", compute(one, text(1, 2)))
            index.record("bob", "1", compute(one, text(2, 2)))
        deletion = prompts.delete_user(other_store, "7")
        assert (deletion > 0, deletion.values, deletion.unconfirmed) == (True, 4, ())
        assert pickle.loads(pickle.dumps(deletion)).values == 4  # noqa: S301  # as a task queue does
        assert [present(x, text(n, 2)) for x in (client, second) for n in (1, 2)] == [0, 2, 0, 2]
        assert [found(user) for user in users] == [[None] * 3, ["bob"] * 3, ["None"] * 3]
    list(map(orders, users))
    assert calls == [*users, 7]
    assert len(store.table("users", quota_bytes=1).list()) == 3


def test_a_store_without_data_creates_no_namespace(store):
    assert repr(prompts.delete_user(store, "ann")) == "Deletion(0, values=0, unconfirmed=())"
    assert not [name for name in store.namespaces() if name.startswith(store.name)]


def test_the_user_of_a_tool_must_be_a_parameter(store):
    with pytest.raises(InvalidArgumentError, match="unknown parameter 'ann'"):
        prompts.ToolCache(store).cached(1, name="n", user="ann")(lambda user: user)


def test_a_replica_that_is_down_is_reported_until_it_confirms():
    with (
        LocalCluster() as cluster,
        open_client(cluster) as client,
        prompts.PromptStore(cluster.endpoints, timeout_s=20) as store,
    ):
        index = prompts.ConversationIndex(prompts.PinnedPrefixes(store, client))
        tokens, features = compute(client, text(1, 2)), prompts.ImageFeatures(store, "encoder")
        assert index.record("ann", "1", tokens)
        assert all(features.put(bytes([number]), 1, user="bob") for number in range(20))
        zone = client.stat(tokens)[0].zones[-1]
        name = next(member.name for member in cluster.members if member.zone == zone)
        cluster.kill(name)
        eventually(lambda: index.record("cy", "1", [1]), "a leader")
        for _ in range(2):
            assert [index.delete_user(user).unconfirmed for user in ("ann", "bob")] == [(name,)] * 2
        assert (index.conversations("ann"), present(client, tokens)) == ([], 0)
        cluster.restart(name)
        for user in ("ann", "bob"):
            eventually(lambda user=user: not index.delete_user(user).unconfirmed, "confirmation")
        assert store.table("users", quota_bytes=1).list() == []


def test_reachable_conversations_are_deleted_although_others_are_not():
    with (
        LocalCluster() as cluster,
        open_client(cluster, replicas=1) as client,
        prompts.PromptStore(cluster.endpoints, timeout_s=20) as store,
    ):
        index = prompts.ConversationIndex(prompts.PinnedPrefixes(store, client))
        chats = [compute(client, text(number, 1)) for number in range(16)]
        assert all(index.record("ann", str(at), tokens) for at, tokens in enumerate(chats))
        [zone] = client.stat(chats[-1])[0].zones
        reachable = [tokens for tokens in chats if zone not in client.stat(tokens)[0].zones]
        cluster.kill(next(member.name for member in cluster.members if member.zone == zone))
        eventually(lambda: index.record("cy", "1", [1]), "a leader")
        with pytest.raises(UnavailableError):
            index.delete_user("ann")
        assert {present(client, tokens) for tokens in reachable} == {0}
