"""Compression and quantization of layer frames; see docs/design/codecs.md.

docs/reference/formats.md specifies the encoded bytes.
"""

from kvorum.core.codecs.calibration import Calibration
from kvorum.core.codecs.codec import codec_of, decode_frame, decode_frames, encode_frame
from kvorum.core.codecs.frame import LOSSY, OVERHEAD_BYTES_MAX, Codec, FrameShape
from kvorum.core.codecs.zstd import Compressor

__all__ = [
    "LOSSY",
    "OVERHEAD_BYTES_MAX",
    "Calibration",
    "Codec",
    "Compressor",
    "FrameShape",
    "codec_of",
    "decode_frame",
    "decode_frames",
    "encode_frame",
]
