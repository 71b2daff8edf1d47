"""The lossless codec: the decoded frame equals the raw one bit for bit, NaN payloads included."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import numpy as np

from kvorum.core.checksum import crc32c
from kvorum.core.codecs import byte_planes, exponent_pairs
from kvorum.core.codecs.channel_offsets import Octets, Words
from kvorum.core.codecs.frame import (
    Codec,
    FrameShape,
    check_decoded,
    malformed,
    pack_header,
    read_header,
)
from kvorum.core.codecs.scratch import frames_per_group, scratch_arrays
from kvorum.core.codecs.sections import (
    Piece,
    join,
    joined_bytes,
    open_plane,
    pack_plane,
    split_sections,
)

FORM_RAW: Final = 0
FORM_NARROW: Final = 1
FORM_WIDE: Final = 2
FORM_BYTES: Final = 3
FORM_PAIRED: Final = 4

_STEP_BITS: Final = {"bfloat16": 6, "float32": 6, "float16": 9}
_TRIAL_BYTES: Final = 4_096
_LOW_PLANES: Final = 2


def encode(raw: memoryview, shape: FrameShape, *, dense: bool = False) -> bytes:
    """Encode a raw frame; the result is at most 16 bytes longer.

    `dense` prefers the narrow form, which is 1.5 % smaller and slower to decode.
    """
    if shape.kv_dtype not in _STEP_BITS:
        half = raw.nbytes // 2
        return _finish(FORM_BYTES, [pack_plane(raw[:half]), pack_plane(raw[half:])], raw, shape)
    upper, tail = _halves(raw, shape)
    frame = upper.reshape(shape.axes)
    if exponent_pairs.fits(shape) and not dense:
        with scratch_arrays(exponent_pairs.Arrays, shape) as arrays:
            sections = exponent_pairs.encode(frame, arrays)
            if sections is not None:
                return _finish(FORM_PAIRED, sections + tail, raw, shape)
    with scratch_arrays(byte_planes.Arrays, shape) as wide:
        step_bits = _STEP_BITS[shape.kv_dtype]
        if dense and shape.kv_dtype != "float16":
            sections = byte_planes.encode_narrow(frame, step_bits, wide)
            if sections is not None:
                return _finish(FORM_NARROW, sections + tail, raw, shape)
        sections = byte_planes.encode_wide(frame, step_bits, wide)
        return _finish(FORM_WIDE, sections + tail, raw, shape)


def decode(frames: Sequence[memoryview], into: memoryview, shape: FrameShape) -> None:
    """Decode frames consecutively into `into`.

    Raises:
        ChecksumError: a frame is corrupt.
    """
    size, count = shape.raw_bytes, frames_per_group(shape)
    for start in range(0, len(frames), count):
        group = frames[start : start + count]
        _decode_group(group, into[start * size : (start + len(group)) * size], shape)


def _decode_group(frames: Sequence[memoryview], into: memoryview, shape: FrameShape) -> None:
    heads = [read_header(Codec.LOSSLESS, frame, shape) for frame in frames]
    forms = {head.form for head, _ in heads}
    size = shape.raw_bytes
    if len(forms) == 1:
        _decode_form(forms.pop(), [body for _, body in heads], into, shape)
    else:
        for index, (head, body) in enumerate(heads):
            _decode_form(head.form, [body], into[index * size : (index + 1) * size], shape)
    for index, (head, _) in enumerate(heads):
        check_decoded(head, into[index * size : (index + 1) * size])


def _decode_form(form: int, bodies: list[memoryview], into: memoryview, shape: FrameShape) -> None:
    """Decode frames of one form."""
    if form == FORM_PAIRED and exponent_pairs.fits(shape):
        cuts, upper = _open_words(bodies, exponent_pairs.SECTIONS, into, shape)
        with scratch_arrays(exponent_pairs.Arrays, shape) as arrays:
            exponent_pairs.decode(cuts, upper, arrays)
    elif form in (FORM_NARROW, FORM_WIDE) and shape.kv_dtype in _STEP_BITS:
        cuts, upper = _open_words(bodies, byte_planes.SECTIONS, into, shape)
        decode_upper = byte_planes.decode_narrow if form == FORM_NARROW else byte_planes.decode_wide
        with scratch_arrays(byte_planes.Arrays, shape) as wide:
            decode_upper(cuts, _STEP_BITS[shape.kv_dtype], upper, wide)
    elif form in (FORM_RAW, FORM_BYTES):
        size = shape.raw_bytes
        decode_one = _decode_raw if form == FORM_RAW else _decode_bytes
        for index, body in enumerate(bodies):
            decode_one(body, into[index * size : (index + 1) * size])
    else:
        raise malformed(f"invalid frame form {form} for {shape.kv_dtype}")


def _decode_raw(body: memoryview, into: memoryview) -> None:
    if body.nbytes != into.nbytes:
        raise malformed(f"a raw body has {body.nbytes} bytes", f"{into.nbytes} bytes")
    into[:] = body


def _finish(form: int, sections: list[Piece], raw: memoryview, shape: FrameShape) -> bytes:
    """Return the frame in this form, or in the raw form if that is not larger."""
    checksum = crc32c(raw)
    if joined_bytes(sections) >= raw.nbytes:
        return pack_header(Codec.LOSSLESS, FORM_RAW, shape, checksum) + bytes(raw)
    return join(pack_header(Codec.LOSSLESS, form, shape, checksum), sections)


def _halves(raw: memoryview, shape: FrameShape) -> tuple[Words, list[Piece]]:
    """Return a frame's 16-bit words (the upper halves of fp32) and the planes of the rest."""
    halves = np.frombuffer(raw, dtype="<u2")
    if shape.item_bytes == 2:
        return halves, []
    octets = np.frombuffer(raw, dtype=np.uint8)
    planes = [_low_plane(octets[index::4]) for index in range(_LOW_PLANES)]
    return np.ascontiguousarray(halves[1::2]), planes


def _low_plane(octets: Octets) -> Piece:
    """Return a plane of fp32's low half, which compresses only if converted from a shorter type."""
    plane = np.ascontiguousarray(octets).data
    trial = plane[:_TRIAL_BYTES]
    return pack_plane(plane) if len(pack_plane(trial)) < trial.nbytes * 0.95 else plane


def _open_words(
    bodies: list[memoryview], count: int, into: memoryview, shape: FrameShape
) -> tuple[list[list[memoryview]], Words]:
    """Decode the low planes of fp32; return the other sections and the target for the words."""
    halves = np.frombuffer(into, dtype="<u2")
    if shape.item_bytes == 2:
        return [split_sections(body, count) for body in bodies], halves.reshape(
            len(bodies), *shape.axes
        )
    cuts = [split_sections(body, count + _LOW_PLANES) for body in bodies]
    octets = np.frombuffer(into, dtype=np.uint8).reshape(len(bodies), -1)
    for frame, sections in zip(octets, cuts, strict=True):
        for index, section in enumerate(sections[count:]):
            plane = open_plane(section, shape.elements)
            frame[index::4] = np.frombuffer(plane, dtype=np.uint8)
    upper = halves[1::2].reshape(len(bodies), *shape.axes)
    return [sections[:count] for sections in cuts], upper


def _decode_bytes(body: memoryview, into: memoryview) -> None:
    half = into.nbytes // 2
    for index, section in enumerate(split_sections(body, 2)):
        into[index * half : (index + 1) * half] = open_plane(section, half)
