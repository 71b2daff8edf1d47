"""`GetWriter`: how items are split into chunks and frames."""

from kvorum.core.limits import FRAME_BYTES
from kvorum.node.control.blocks.frame_packer import GetWriter
from kvorum.v1.cache_pb2 import GetChunk, ItemHeader


async def test_item_spans_frames_and_only_its_first_chunk_has_the_header():
    sent = []

    async def send(frame):
        sent.append(list(frame.head.chunks))

    writer = GetWriter(send)
    header = ItemHeader(frame_sizes=[FRAME_BYTES + 12], frame_crc32c=[7], group=3)
    miss = GetChunk(item=1, header=ItemHeader(miss=1))
    await writer.write(0, header, memoryview(bytes(FRAME_BYTES + 5)))
    await writer.write(0, header, memoryview(bytes(7)), FRAME_BYTES + 5)
    await writer.write_empty(miss)
    await writer.flush()
    await writer.flush()  # sends no empty frame
    assert sent == [
        [GetChunk(length=FRAME_BYTES, header=header)],
        [GetChunk(offset=FRAME_BYTES, length=5), GetChunk(offset=FRAME_BYTES + 5, length=7), miss],
    ]
