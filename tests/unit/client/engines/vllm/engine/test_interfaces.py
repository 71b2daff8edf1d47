"""The fake request has what the connector may use of a real one."""

from kvorum.client.engines.vllm.engine.interfaces import Request
from tests.integration.vllm.fakes import FakeRequest, missing_members


def test_the_fake_request_has_every_member():
    assert missing_members(FakeRequest([1, 2, 3]), Request) == set()


def test_attributes_properties_and_methods_are_all_required():
    assert {"_block_hasher", "num_tokens", "is_finished"} < missing_members(object(), Request)
