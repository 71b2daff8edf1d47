"""What the connector tells vLLM about its transfers."""

from kvorum.client.engines.vllm.step_calls import StepCalls


def test_a_step_need_not_wait_for_its_draft_model():
    class VllmDefaults:
        has_unordered_loads = True

    class Connector(StepCalls, VllmDefaults):
        _open_worker = None

    assert not Connector().has_unordered_loads
