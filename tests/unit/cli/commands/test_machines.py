"""`kvorum machines`, and an inventory that has lost its entries."""

import json
from pathlib import Path

import pytest

from kvorum.cli.main import run
from kvorum.core.config.bundle import Bundle

HOSTS = ",".join(f"gpu-{number}.example.com" for number in range(1, 5))


@pytest.fixture(autouse=True)
def _directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert run(["init", "c", "--gpu-host", HOSTS]) == 0


def kvorum(line):
    return run(line.split())


def files():
    return {path: path.read_bytes() for path in Path("c").rglob("*") if path.is_file()}


def bundle(name):
    return Bundle.parse(Path(f"c/bundles/{name}.bundle").read_bytes(), "BUNDLE")


@pytest.mark.parametrize("old", ["gpu-2", "kvorum-b-0", "GPU-2.example.com."])
def test_a_machine_with_a_member_moves_to_another_name(old):
    cluster = Path("c/cluster.toml")
    cluster.write_text(f"# mine\n{cluster.read_text()}")
    assert kvorum(f"machines replace c {old} gpu-5.example.com") == 0
    new = bundle("gpu-5")
    assert (new.member.name, new.member.address) == ("kvorum-b-0", "gpu-5.example.com:7411")
    assert (new.host.name, new.host.address) == ("gpu-5", "gpu-5.example.com:7421")
    assert "gpu-5.example.com:7411" in bundle("gpu-4").endpoints
    assert cluster.read_text().startswith("# mine")
    assert not any(b"gpu-2" in text or "gpu-2" in path.name for path, text in files().items())


def test_a_machine_of_the_same_name_gets_new_keys():
    old = bundle("gpu-1")
    assert kvorum("machines replace c gpu-1") == 0
    new = bundle("gpu-1")
    assert (new.member.address, new.host.address) == (old.member.address, old.host.address)
    assert {old.member.key, old.host.key, old.client.key}.isdisjoint(
        {new.member.key, new.host.key, new.client.key}
    )


def test_a_removed_machine_gets_no_certificates():
    assert kvorum("machines remove c gpu-4") == 0
    assert kvorum("certs renew c") == 0
    assert not any(b"gpu-4" in text or "gpu-4" in path.name for path, text in files().items())


@pytest.mark.parametrize(
    ("line", "code"),
    [("remove c gpu-1", 2), ("remove c gpu-9", 3), ("replace c gpu-1 gpu-4.example.com", 2)],
)
def test_a_refusal_changes_nothing(line, code):
    before = files()
    assert kvorum(f"machines {line}") == code
    assert files() == before


@pytest.mark.parametrize("line", ["certs renew c", "certs issue c --gpu-host gpu-5.example.com"])
def test_an_emptied_inventory_is_refused_and_a_deleted_one_is_rebuilt(line, capsys):
    inventory = Path("c/machines.toml")
    inventory.write_text("")
    before = files()
    capsys.readouterr()
    assert kvorum(f"{line} --json") == 2
    assert "lacks gpu-1, gpu-2" in json.loads(capsys.readouterr().out)["error"]["message"]
    assert files() == before

    inventory.unlink()
    assert kvorum(line) == 0
    assert bundle("gpu-1").host.cert == Path("c/nodes/gpu-1.pem").read_text()
