"""The cluster, the options and the report that follow from vLLM's parsed arguments."""

import pytest

from kvorum.cli.main import run
from kvorum.tools.connection import ConnectionOptions
from kvorum.tools.doctor import vllm_setup
from kvorum.tools.doctor.vllm_engine import Ranks
from kvorum.tools.engine.server import Description, kvorum_config
from kvorum.tools.errors import UsageError

DEFAULT = ConnectionOptions(
    endpoints=("127.0.0.1:1",),
    token="of-the-environment",  # noqa: S106  # made up
    zone="a",
    timeout_s=1.0,
    tls_ca=None,
    tls_cert=None,
    tls_key=None,
)


@pytest.fixture
def read(monkeypatch):
    def call(arguments=("model",), *, has_endpoint_flag=False, **given):
        monkeypatch.setattr(vllm_setup, "find_spec", lambda name: name)
        monkeypatch.setattr(
            vllm_setup, "describe", lambda *_: Description("1.0.0", "cuda", given, 8)
        )
        return vllm_setup.Setup.read(arguments, (), DEFAULT, has_endpoint_flag=has_endpoint_flag)

    return call


def test_the_connectors_cluster_gets_no_credentials_of_another(read):
    config = kvorum_config(endpoints="127.0.0.1:2", format="rows")
    setup = read(kv_transfer_config=config)
    assert (setup.connection.endpoints, setup.connection.token) == (("127.0.0.1:2",), None)
    assert setup.options == {"format": "rows"}
    assert read(kv_transfer_config=config, has_endpoint_flag=True).connection == DEFAULT


@pytest.mark.parametrize("module_path", [None, "kvorum.client.engines.vllm"])
def test_the_connector_is_recognized_with_and_without_a_module_path(read, module_path):
    config = kvorum_config(format="rows") | {"kv_connector_module_path": module_path}
    assert read(kv_transfer_config=config).options == {"format": "rows"}


@pytest.mark.parametrize(
    ("plugins", "module_path", "warnings"),
    [
        ("", None, ["plug-in"]),
        ("other,kvorum-extra", None, ["plug-in"]),
        ("other,kvorum", None, []),
        ("", "kvorum.client.engines.vllm", []),
    ],
)
def test_an_excluded_plugin_is_a_warning(read, monkeypatch, plugins, module_path, warnings):
    monkeypatch.setenv("VLLM_PLUGINS", plugins)
    setup = read(kv_transfer_config=kvorum_config() | {"kv_connector_module_path": module_path})
    assert [one.check for one in setup.findings() if one.status == "warn"] == warnings


def test_other_connectors_are_left_out_with_a_warning(read):
    connectors = [{"kv_connector": "NixlConnector"}, kvorum_config(**{"transfer-threads": 5})]
    options = {"connectors": connectors}
    setup = read(
        kv_transfer_config={"kv_connector": "MultiConnector", "kv_connector_extra_config": options}
    )
    assert (setup.options, setup.connection) == ({"transfer_threads": 5}, DEFAULT)
    assert [one.detail for one in setup.findings() if one.status == "warn"] == [
        "the check runs without NixlConnector"
    ]


def test_no_secret_is_shown(read, monkeypatch):
    monkeypatch.setenv("HF_TOKEN", "hf_first")
    setup = read(api_key=["second"], chat_template="third", dtype="half", max_num_seqs=4)
    _, arguments = setup.findings()
    assert arguments.detail == "api_key, chat_template, dtype=half, max_num_seqs=4"
    text = "hf_first second of-the-environment s3://user:fourth@bucket/model?signature=fifth"
    assert setup.redact(text) == "*** *** *** s3://bucket/model"


def test_the_command_may_precede_its_arguments(read):
    assert read(("vllm", "serve", "model")).arguments == ("model",)
    with pytest.raises(UsageError, match="needs the arguments"):
        read(("vllm", "serve"))


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"headless": True}, "rank 0 cannot have --headless"),
        ({"nnodes": 2, "node_rank": 1}, "rank 1 needs --headless"),
        ({"nnodes": 2, "node_rank": 2, "headless": True}, "--node-rank is 2"),
        ({"nnodes": 2, "data_parallel_size": 2}, "--data-parallel-size"),
        ({"data_parallel_rank": 0}, "--data-parallel-rank"),
        ({"data_parallel_address": "127.0.0.1"}, "--data-parallel-address"),
        ({"distributed_executor_backend": "ray", "tensor_parallel_size": 16}, "Ray"),
        ({"data_parallel_backend": "ray", "data_parallel_size": 16}, "Ray"),
    ],
)
def test_unsupported_placements_are_refused_with_a_hint(read, given, message):
    with pytest.raises(UsageError, match=message) as caught:
        read(**given)
    assert "--nnodes" in caught.value.hint


def test_ray_on_one_host_is_accepted(read):
    assert read(distributed_executor_backend="ray", tensor_parallel_size=8).hosts == 1


def test_only_prefill_context_parallelism_adds_ranks(read):
    sizes = {"prefill_context_parallel_size": 3, "decode_context_parallel_size": 2}
    assert read(tensor_parallel_size=2, **sizes).ranks == 6


@pytest.mark.parametrize(("hosts", "expected"), [(1, ("lo", "127.0.0.1")), (2, ("ib0", None))])
def test_only_ranks_of_one_host_are_kept_on_loopback(read, monkeypatch, hosts, expected):
    monkeypatch.setenv("NCCL_SOCKET_IFNAME", "ib0")
    monkeypatch.delenv("VLLM_HOST_IP", raising=False)
    variables = Ranks(read(nnodes=hosts), {"namespace": "n"}, is_writer=True).environment
    assert (variables["NCCL_SOCKET_IFNAME"], variables.get("VLLM_HOST_IP")) == expected


def test_a_missing_separator_is_explained(capsys):
    assert run(["doctor", "--vllm", "model", "--max-model-len", "512"]) == 2
    assert "put vLLM's arguments after `--`" in capsys.readouterr().err
