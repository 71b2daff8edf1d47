import msgspec
import numpy as np
import pytest

from kvorum.client.prompts.tensors import deserialize, serialize
from kvorum.core.errors import ChecksumError, InvalidArgumentError

GRID = np.arange(12).reshape(3, 4)


@pytest.mark.parametrize(
    "array",
    [GRID.T, GRID[::-1, ::2].astype(">f2"), GRID > 5, GRID[:0], np.array(1j), np.float32(0.1)],
)
def test_arrays_keep_their_type_shape_and_values(array):
    restored = deserialize(serialize(array))
    assert (type(restored), restored.dtype) == (type(array), array.dtype)
    np.testing.assert_array_equal(restored, array, strict=True)
    assert np.isscalar(restored) or restored.flags.writeable


def test_plain_data_is_unchanged_even_if_it_resembles_a_tag():
    value = {"a": [1, 2.5, None, True, "图"], 7: ("numpy", "<f4", [1], b"1234"), "e": [{}, []]}
    assert deserialize(serialize(value)) == value


@pytest.mark.slow
@pytest.mark.engine
def test_tensors_keep_their_type_shape_and_values():
    torch = pytest.importorskip("torch")
    grid = torch.arange(12.0, requires_grad=True).reshape(3, 4)
    tensors = [grid.bfloat16().T, grid[:1, 1], grid[0, 0], grid[:0], grid > 5, (grid * 1j).conj()]
    value = dict(enumerate(tensors))
    torch.testing.assert_close(deserialize(serialize(value)), value, rtol=0, atol=0)
    with pytest.raises(InvalidArgumentError):
        serialize(grid.to_sparse())


@pytest.mark.parametrize("value", [np.array([object()]), {1}, 2**70, np.ma.array([1]), len])
def test_other_types_are_refused(value):
    with pytest.raises(InvalidArgumentError, match="cannot store"):
        serialize(value)


@pytest.mark.parametrize(
    "tree",
    [["numpy", "O", [1], bytes(8)], ["numpy", "<f4", [9], bytes(8)], ["dict", 1], ["other"], {}],
)
def test_malformed_data_is_a_checksum_error(tree):
    with pytest.raises(ChecksumError):
        deserialize(msgspec.msgpack.encode(tree))
