"""Writes and checks what release 0.8.0 introduced.

`WRITERS` run after those of `stored_0_3.py`, with the same tenant, and in namespaces of their own.
The variants "recovered" and "recovered-log" are clusters without drives that have restored the
backup of "log", and have then added a tenant with the name of a removed one.
"""

import contextlib
import json
import time

from kvorum.client import Client, NamespacePolicy, prompts
from kvorum.client.engines.vllm.formats.key_layout import KeyLayout, RowLayout, parse_keys
from kvorum.node.control.cluster.state import ClusterState
from tests.compat import stored_0_2, stored_0_3, stored_0_6
from tests.compat.stored_0_2 import CENTURY_S, TENANT, TOKEN, administer, prompt_store
from tests.compat.stored_state import FINGERPRINT, PORTS, TIMEOUT_S, prompt
from tests.integration.support.settling import eventually
from tests.integration.support.usage import report

IN_SEGMENT, SALTED, LATEST, FOR_COMMAND, PINNED, UNPINNED = range(6)
USERS = {IN_SEGMENT: "ann", SALTED: "bob", LATEST: "cy", FOR_COMMAND: "dee"}
"""The user of each prompt. The records of the first two are merged into a segment."""
SALT = "salt-8"
SERVED_NAMES = ("served-model", "alias")
KEY_LAYOUT = (
    '{"version":1,"variant":"text","rows":{"groups":{"0":[16,false,0],"1":[16,true,1]},'
    '"part_bytes":[4096],"lookahead":1,"windows":{"1":2}}}'
)
TOKENS_BY_ENTRY = {
    "gpu": 1, "other_cache": 2, "new": 4, "evicted": 8, "removed": 16, "not_worth_loading": 32,
    "too_slow": 64, "unreachable": 128, "bypassed": 256, "audited": 512,
    "memory": 1_024, "disk": 2_048, "remote": 4_096,
}  # fmt: skip
REUSED, REUSED_TOKEN = "reused", "u" * 16
CACHED_TOKENS = {f"{REUSED}~removed": 100, REUSED: 7}
ARGUMENTS = ({"a": 1, "b": 2}, {"b": 2, "a": 1})
"""Two variants of one call."""
BACKUP = "../restored/backup"
PIN_COPIES = 3


@contextlib.contextmanager
def _client(cluster, namespace, policy=None):
    """Connect to a namespace. Without a policy it must exist."""
    options = {"fingerprint": FINGERPRINT, "token": TOKEN, "zone": "a"}
    options |= {"policy": policy} if policy else {"create": False}
    with Client(cluster.endpoints, namespace=namespace, **options) as client:
        client.connect(TIMEOUT_S)
        yield client


def _salt(number):
    return SALT if number == SALTED else None


def _stored_tokens(client, number):
    return client.lookup(prompt(number)[0], extras=_salt(number), budget_s=TIMEOUT_S).tokens


def _tokens_flag(number):
    return "--tokens " + ",".join(map(str, prompt(number)[0]))


def check_erasure_index(cluster):
    """Only the index of 0.8.0 leads to these blocks: their conversations are an engine's labels."""
    with prompt_store(cluster) as store, _client(cluster, "erased") as client:
        conversations = prompts.ConversationIndex(prompts.PinnedPrefixes(store, client))
        assert [(chat.id, chat.tokens) for chat in conversations.conversations("ann")] == [
            ("chat", 40)
        ]
        for number in (IN_SEGMENT, SALTED, LATEST):
            assert _stored_tokens(client, number) == 32
            if number == SALTED:
                deletion = prompts.delete_salt(store, SALT)
            else:
                deletion = prompts.delete_user(store, USERS[number])
            assert (deletion, deletion.recorded, deletion.unconfirmed) == (2, 2, ())
            assert _stored_tokens(client, number) == 0
        assert _stored_tokens(client, FOR_COMMAND) == 32


def _tool(store, result):
    return prompts.ToolCache(store).cached(CENTURY_S, name="variants")(lambda _query: result)


def write_tool_variants(cluster):
    with prompt_store(cluster) as store:
        for number, query in enumerate(ARGUMENTS):
            assert _tool(store, number)(query) == number


def check_tool_variants(cluster):
    with prompt_store(cluster) as store:
        assert [_tool(store, "computed again")(query) for query in ARGUMENTS] == [0, 1]


def write_model_account(cluster):
    counts = TOKENS_BY_ENTRY | {"timed_tokens": 1_000, "timed_gpu_us": 500_000}
    engine = {"id": 8, "models": SERVED_NAMES, "key_layout": KEY_LAYOUT, "counts": counts}
    with _client(cluster, "served", NamespacePolicy()):
        report(cluster.endpoints[0], "served", [], token=TOKEN, engine=engine)


def check_model_account(cluster):
    def models():
        listed = administer(cluster, lambda admin: admin.models())
        return [model for model in listed if model.namespace == "served"]

    (model,) = eventually(models, "the model")
    assert (model.tenant, model.names) == (TENANT, SERVED_NAMES)
    rows = RowLayout({0: (16, False, 0), 1: (16, True, 1)}, [4_096], 1, {1: 2})
    assert parse_keys(model.key_layout) == KeyLayout(1, "text", rows)
    shown = cluster.run_json(f"status --token {TOKEN}")["models"]
    (total,) = (one["total"] for one in shown if one["names"] == list(SERVED_NAMES))
    assert total["tokens"].items() >= TOKENS_BY_ENTRY.items()
    assert round(total["supplied_tokens"] / total["saved_gpu_s"]) == 2_000


WRITERS = (write_tool_variants, write_model_account)
STRONG_CHECKS = (check_erasure_index,)
"""The checks of what a backup holds. A restore gives new versions, so later variants miss."""
CHECKS = (*STRONG_CHECKS, check_tool_variants, check_model_account)


def check_protocol_level(directory):
    """Must run before the nodes start, because they would raise the level again."""
    for name in PORTS:
        assert ClusterState.load(directory / name / "state").protocol_level == 1


def write_backup(cluster):
    """The other writers have made its usage, prices and policies."""
    stored_0_6.write_ledger(cluster)
    cluster.run_json(f"backup {BACKUP} --cluster cluster.toml", check=True)
    manifest = json.loads((cluster.directory / BACKUP / "manifest.json").read_text())
    assert manifest["format"] == 2
    (cluster.directory / "../restored/usage-day").write_text(
        (cluster.directory / "usage-day").read_text()
    )


def check_control_state_of_the_backup(cluster):
    """Must run before the checks whose fetches are billed."""
    stored_0_2.check_usage(cluster)
    stored_0_3.check_prices(cluster)
    stored_0_6.check_audit_ledger(cluster)


def write_reused_tenant(cluster):
    for number, tokens in enumerate(CACHED_TOKENS.values()):
        if number:
            administer(cluster, lambda admin: admin.credentials.remove_tenant(REUSED))
        administer(cluster, lambda admin: admin.credentials.add_tenant(REUSED, REUSED_TOKEN))
        report(cluster.endpoints[0], "chat", [{"tokens": tokens}], token=REUSED_TOKEN)


def _write_pins(cluster):
    flags = f"--namespace pinned --token {TOKEN} --owner helpdesk"
    with _client(cluster, "pinned", NamespacePolicy(replicas=PIN_COPIES)) as client:
        for number, name in ((PINNED, "kept"), (UNPINNED, "ended")):
            assert client.store(*prompt(number)).stored == 2
            cluster.run_json(f"pin --name {name} {_tokens_flag(number)} {flags}", check=True)
        cluster.run_json(f"unpin ended {flags}", check=True)


def fill_control_log(cluster):
    """With `EARLY_SNAPSHOTS`, a snapshot then has all earlier commands."""
    for size in range(1, 17):
        cluster.run_json(f"quota set default {size}GiB --cluster cluster.toml", check=True)


def write_recovered(cluster, prelude):
    (cluster.directory / "usage-day").write_text(
        (cluster.directory / "../restored/usage-day").read_text()
    )
    with cluster.running(prelude=prelude, drives=()):
        cluster.run_json(f"restore {BACKUP} --cluster cluster.toml", check=True)
        write_reused_tenant(cluster)
        write_model_account(cluster)
        _write_pins(cluster)
        fill_control_log(cluster)
        time.sleep(2)  # for replication and snapshots
    for name in PORTS:
        assert any(cluster.directory.glob(f"{name}/state/pinned_blocks/*.seg")), name


def check_restored_incarnation(cluster):
    catalog = administer(cluster, lambda admin: admin.backups.catalog())
    (restored,) = catalog.restored_incarnations
    assert restored not in {0, catalog.cluster_incarnation}


def check_usage_of_a_removed_tenant(cluster):
    rows = administer(cluster, lambda admin: admin.billing.usage())
    assert {row.tenant: row.cached_tokens for row in rows}.items() >= CACHED_TOKENS.items()


def check_pins_in_the_state_directories(cluster):
    """The arenas start empty, and there are no drives."""
    tokens, kv = prompt(PINNED)
    with _client(cluster, "pinned") as client:
        eventually(
            lambda: [node.pinned_bytes for node in client.status()],
            "the pinned prompt on each member",
            holds=lambda sizes: sizes == [kv.nbytes] * PIN_COPIES,
        )
        assert client.fetch(client.lookup(tokens, budget_s=TIMEOUT_S)).kv.tobytes() == kv.tobytes()
    (pin,) = cluster.run_json(f"pins --namespace pinned --token {TOKEN}")["pins"]
    assert (pin["owner"], pin["name"], pin["pinned_blocks"]) == ("helpdesk", "kept", 2)


RECOVERED_CHECKS = (
    check_control_state_of_the_backup,
    check_restored_incarnation,
    check_usage_of_a_removed_tenant,
    check_model_account,
    check_pins_in_the_state_directories,
)
