"""Who has the other end of a local socket, on real sockets of several users."""

import grp
import os
import pwd
import socket
import struct
import subprocess
import sys
from contextlib import ExitStack, contextmanager

import pytest

from kvorum.core.errors import InvalidArgumentError, PermissionDeniedError, UnavailableError
from kvorum.system import local_peers
from kvorum.system.local_peers import Gate, Users, find_listener
from tests.integration.support.local_users import STRANGER, as_user, needs_root

DAEMON = 1
"""A user id that has an account everywhere."""


@pytest.fixture(autouse=True)
def no_owners(monkeypatch, tmp_path):
    monkeypatch.delenv("KVORUM_OWNER", raising=False)
    monkeypatch.setattr(local_peers, "SOCKET_DIRECTORY", tmp_path / "run")


@pytest.fixture(params=["netlink", "proc"])
def source(request, monkeypatch):
    if request.param == "proc":
        monkeypatch.setattr(local_peers, "_has_netlink", lambda: False)


def listening(ip="127.0.0.1", uid=None, port=0):
    if ":" in ip and not socket.has_dualstack_ipv6():
        pytest.skip("no IPv6")
    family = socket.AF_INET6 if ":" in ip else socket.AF_INET
    with as_user(uid):
        return socket.create_server((ip, port), family=family, dualstack_ipv6="ffff" in ip)


@contextmanager
def connected(listener, uid=None, source_port=0):
    """Yield the caller's socket and the accepted one."""
    ip, port = listener.getsockname()[:2]
    ip = ip.removeprefix("::ffff:")
    with as_user(uid):
        caller = socket.socket(socket.AF_INET6 if ":" in ip else socket.AF_INET)
    with caller:
        caller.bind((ip, source_port))
        caller.connect((ip, port))
        with listener.accept()[0] as accepted:
            yield caller, accepted


@needs_root
@pytest.mark.usefixtures("source")
@pytest.mark.parametrize("ip", ["127.0.0.1", "::1", "::ffff:127.0.0.1"])
def test_only_the_owner_and_admitted_users_are_served(ip):
    with listening(ip) as listener:
        with connected(listener) as (_, accepted):
            Gate().check(accepted)
        with connected(listener, STRANGER) as (_, accepted):
            with pytest.raises(PermissionDeniedError, match=f"--allow-users {STRANGER}"):
                Gate(str(DAEMON)).check(accepted)
            Gate(f"{DAEMON}, {STRANGER}").check(accepted)
            Gate("*").check(accepted)


@pytest.mark.usefixtures("source")
def test_a_closed_socket_is_not_taken_for_roots(caplog):
    with listening() as listener, connected(listener) as (caller, accepted):
        caller.shutdown(socket.SHUT_WR)
        Gate().check(accepted)
        caller.close()
        with pytest.raises(PermissionDeniedError, match="unidentified"):
            Gate().check(accepted)
    assert not caplog.records


@pytest.mark.usefixtures("source")
def test_a_listener_on_the_callers_port_is_not_taken_for_the_caller():
    with listening() as listener, pytest.raises(PermissionDeniedError):
        Gate().check_addresses(listener.getsockname(), [("127.0.0.1", 1)])


@needs_root
def test_a_reused_port_inherits_no_verdict_and_refusals_are_logged_once(caplog):
    gate = Gate()
    with listening() as listener:
        with connected(listener) as (caller, accepted):
            gate.check(accepted)
            port = caller.getsockname()[1]
            caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            caller.close()  # a reset, which frees the port at once
        with connected(listener, STRANGER, port) as (_, accepted):
            for _ in range(3):
                with pytest.raises(PermissionDeniedError):
                    gate.check(accepted)
    assert len(caplog.records) == 1


@needs_root
@pytest.mark.usefixtures("source")
def test_a_listener_is_trusted_only_if_its_user_is_named(monkeypatch):
    with listening(uid=STRANGER) as listener:
        address = listener.getsockname()
        for owners in ("", "not valid:"):
            monkeypatch.setenv("KVORUM_OWNER", owners)
            with pytest.raises(UnavailableError, match=f"KVORUM_OWNER={STRANGER}"):
                find_listener(*address)
        monkeypatch.setenv("KVORUM_OWNER", str(STRANGER))
        assert find_listener(*address)
        monkeypatch.delenv("KVORUM_OWNER")
        local_peers.SOCKET_DIRECTORY.mkdir()
        os.chown(local_peers.SOCKET_DIRECTORY, STRANGER, -1)
        assert find_listener(*address)
        local_peers.SOCKET_DIRECTORY.parent.chmod(0o1777)  # then any user could have created it
        with pytest.raises(UnavailableError):
            find_listener(*address)
    assert find_listener(*address) is None


@needs_root
def test_localhost_is_the_address_that_the_owner_has():
    with ExitStack() as stack:
        port = stack.enter_context(listening("::1")).getsockname()[1]
        stack.enter_context(listening(uid=STRANGER, port=port))
        assert find_listener("localhost", port).ip == "::1"


def test_an_interrupted_query_leaves_no_response_for_the_next(monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with listening() as first, listening() as second:
        assert find_listener(*first.getsockname())
        with monkeypatch.context() as patch:
            patch.setattr(socket.socket, "recv", interrupt)
            with pytest.raises(KeyboardInterrupt):
                find_listener(*first.getsockname())
        assert find_listener(*second.getsockname()).inode == os.fstat(second.fileno()).st_ino


def test_a_forked_child_shares_no_netlink_socket():
    """Its parent could read the response to its query."""
    program = """
import os
from kvorum.system import local_peers
local_peers.find_listener("127.0.0.1", 1)
assert local_peers._idle_netlinks or not local_peers._has_netlink()
if not os.fork():
    os._exit(len(local_peers._idle_netlinks))
assert os.wait()[1] == 0
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_users_are_listed_by_name_id_or_group():
    account = pwd.getpwuid(DAEMON)
    for word in (account.pw_name, f"@{account.pw_gid}", f"@{grp.getgrgid(account.pw_gid).gr_name}"):
        users = Users(word)
        users.check_names()
        assert (DAEMON in users, STRANGER in users, None in users) == (True, False, False)


@pytest.mark.parametrize("text", ["a b", "@", "a*", "-1", "no-such-user", "@no-such-group"])
def test_a_malformed_or_unknown_name_is_an_error(text):
    with pytest.raises(InvalidArgumentError, match="allow_users"):
        Users(text).check_names()


@needs_root
def test_users_outside_a_user_namespace_are_not_its_overflow_user():
    """Inside, this process and the stranger would both have the id 65534."""
    code = (
        "import sys, kvorum.system.local_peers as p; p.find_listener('127.0.0.1', int(sys.argv[1]))"
    )
    if subprocess.call(["/usr/bin/env", "unshare", "--user", "true"]):
        pytest.skip("no user namespaces")
    with listening(uid=STRANGER) as listener:
        command = ["unshare", "--user", sys.executable, "-c", code, str(listener.getsockname()[1])]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert "belongs to an unidentified user" in done.stderr
