"""`kvorum init` and `kvorum certs` write files that a cluster can use, and overwrite nothing."""

import hashlib
import json
import ssl
from pathlib import Path

import pytest

from kvorum.cli.main import run
from kvorum.node.runtime import tls_checks
from kvorum.placement.cluster_file import ClusterFile
from kvorum.system.tls_files import TlsMaterial
from kvorum.tools import authority
from kvorum.tools.errors import FileError
from kvorum.tools.install.bundles import Bundles


@pytest.fixture(autouse=True)
def _in_scratch_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def kvorum(line: str) -> int:
    return run(line.split())


def material(stem: str) -> TlsMaterial:
    names = ("ca.pem", f"{stem}.pem", f"{stem}.key")
    return TlsMaterial(*(Path("c", name).read_bytes() for name in names))


def contents() -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in Path("c").rglob("*") if path.is_file()}


@pytest.mark.slow
@pytest.mark.smoke
def test_the_files_fit_together_and_secrets_stay_private(capsys) -> None:
    assert kvorum("init c --zones x,y --shards 2 --address {name}.svc:7411 --tenant alpha") == 0
    cluster = ClusterFile.parse(Path("c/cluster.toml").read_text())
    token = Path("c/tenants/alpha.token").read_text().strip()
    assert cluster.tenants[0].token_sha256 == hashlib.sha256(token.encode()).hexdigest()
    assert len(cluster.map.members) == 4
    for member in cluster.map.members:
        own, names = material(f"nodes/{member.name}"), (member.name, f"{member.name}.svc")
        assert tls_checks.problems(own, names) == {}
        strict = own.context()
        strict.verify_flags |= ssl.VERIFY_X509_STRICT
        assert tls_checks._handshake(own.context(server_side=True), strict, member.name)
    for path in contents():
        assert path.stat().st_mode & 0o777 == (0o644 if path.suffix == ".pem" else 0o600)
    output = capsys.readouterr().out
    assert "c/bundles/kvorum-x-0.bundle" in output
    assert not any(secret in output for secret in (token, cluster.admin_token, cluster.peer_token))


def test_nothing_is_overwritten() -> None:
    assert kvorum("init c --member n,a,0,[::1]:7411") == 0
    before = contents()
    for line in ("init c", "certs issue c --node n --host h", "certs issue c --client admin"):
        assert kvorum(line) == 2
    assert contents() == before


@pytest.mark.parametrize(
    "flags",
    [
        "--address host",
        "--address host:1",
        "--zones 0",
        "--zones 17",
        "--tenant ../x",
        "--tenant admin",
        "--host h:1",
        "--member n,a,x,h:1",
        "--member n,a,0,h:1 --shards 2",
    ],
)
def test_bad_input_writes_nothing(flags) -> None:
    assert kvorum(f"init c {flags}") == 2
    assert not Path("c").exists()


def test_a_client_certificate_has_no_member_name(capsys) -> None:
    kvorum("init c --tenant alpha")
    capsys.readouterr()
    assert kvorum("certs issue c --client kvorum-a-0 --json") == 0
    (issued,) = json.loads(capsys.readouterr().out)["certificates"]
    assert issued["names"] == ["urn:kvorum:client:kvorum-a-0"]


def test_renewal_keeps_names_and_modes_and_replaces_the_key() -> None:
    kvorum("init c")
    Path("c/nodes/kvorum-a-0.key").chmod(0o640)
    old, other = material("nodes/kvorum-a-0"), material("nodes/kvorum-b-0")
    assert kvorum("certs renew c kvorum-a-0 --host moved.example") == 0
    new = material("nodes/kvorum-a-0")
    assert new.key != old.key
    assert tls_checks.problems(new, ("kvorum-a-0", "127.0.0.1", "moved.example")) == {}
    assert Path("c/nodes/kvorum-a-0.key").stat().st_mode & 0o777 == 0o640
    assert material("nodes/kvorum-b-0") == other
    assert kvorum("certs renew c absent") == 2


@pytest.mark.parametrize("written", [0, 1, 2])
def test_the_ca_is_replaced_in_order_even_after_an_interruption(monkeypatch, written) -> None:
    kvorum("init c")
    old, write_files = material("nodes/kvorum-a-0"), authority.write_files

    def interrupted(files, **options):
        write_files(dict(list(files.items())[:written]), **options)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(authority, "write_files", interrupted)
        assert kvorum("certs add-ca c") == 130
    steps = ("drop-ca", "add-ca", "add-ca", "drop-ca", "renew", "drop-ca")
    assert [kvorum(f"certs {step} c") for step in steps] == [2, 0, 2, 2, 0, 0]
    new = material("nodes/kvorum-a-0")
    assert tls_checks.problems(new, ()) == {}
    assert tls_checks.CHAIN in tls_checks.problems(TlsMaterial(new.ca, old.cert, old.key), ())


def test_cross_zone_price_is_written_or_pointed_out(capsys):
    assert kvorum("init c --cross-zone-price $0.02/GB") == 0
    assert "cross-zone price" not in capsys.readouterr().err
    assert ClusterFile.parse(Path("c/cluster.toml").read_text()).cross_zone_price == 0.02
    assert kvorum("init d") == 0
    assert "No cross-zone price" in capsys.readouterr().err
    assert "cross_zone_price" not in Path("d/cluster.toml").read_text()


def test_fewer_than_three_zones_get_a_warning(capsys) -> None:
    for zones in (1, 2, 3):
        assert kvorum(f"init c{zones} --zones {zones} --json") == 0
        assert ("majority" in capsys.readouterr().err) == (zones < 3)


def test_recovery_keeps_client_credentials_and_replaces_the_peer_token(capsys) -> None:
    assert kvorum("init old --name prod --shards 2 --tenant alpha --cross-zone-price 0.02") == 0
    assert kvorum("init c --recover-from old --address {name}.new:7411") == 0
    old, new = (ClusterFile.parse(Path(x, "cluster.toml").read_text()) for x in ("old", "c"))
    for name in ("ca.pem", "clients/alpha.pem", "tenants/alpha.token", "admin.token"):
        assert Path("c", name).read_bytes() == Path("old", name).read_bytes()
    assert (new.key_secret, new.tenants, new.cross_zone_price) == (
        old.key_secret,
        old.tenants,
        0.02,
    )
    assert new.peer_token != old.peer_token
    assert not tls_checks.problems(material("nodes/prod-a-0"), ["prod-a-0.new"])
    Path("old/ca.key").unlink()  # kept elsewhere
    assert kvorum("init same --recover-from old") == 0
    same = ClusterFile.parse(Path("same/cluster.toml").read_text())
    assert same.map.members == old.map.members
    assert same.digest() != old.digest()
    assert kvorum("init other --recover-from old --shards 3") == 2
    assert "old/ca.key" in capsys.readouterr().err


def test_a_failed_init_removes_only_its_own_files(monkeypatch) -> None:
    def fail(*_):
        Path("c/output.log").write_text("mine")
        raise FileError("the disk is full")

    monkeypatch.setattr(Bundles, "write", fail)
    assert kvorum("init c --zones 1 --gpu-host gpu --tenant alpha") == 2
    assert list(Path("c").iterdir()) == [Path("c/output.log")]


def test_a_renewal_does_not_replace_another_clusters_certificate() -> None:
    assert kvorum("init c --zones 1") == kvorum("init other --zones 1") == 0
    for end in ("pem", "key"):
        Path(f"other/clients/admin.{end}").rename(f"c/clients/other.{end}")
    before = contents()
    assert kvorum("certs renew c") == 2
    assert contents() == before
