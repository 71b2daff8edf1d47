"""What the scheduler derives from the workers' handshake."""

from kvorum.client.engines.vllm.messages.handshake import Coverage, PageFormat, total_coverage


def test_coverage_adds_pipeline_stages_but_not_their_ranks():
    stages = [Coverage(30, 30, 10), Coverage(31, 27, 0)]
    formats = {
        (stage, shard): PageFormat("cuda", "", [], [], 1, "host", True, coverage=coverage)
        for stage, coverage in enumerate(stages)
        for shard in range(2)
    }
    assert str(total_coverage(formats)) == "nan_check_layers=57/61 audit_layers=10/61"
