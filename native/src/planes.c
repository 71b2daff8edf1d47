/* The lossless codec's byte-plane splits and merges, as loops that the compiler vectorizes.
 *
 * A frame is [heads, tokens, dim] little-endian 16-bit words, and its offsets are [heads, dim].
 * kvorum.core.codecs.byte_planes and exponent_pairs describe the planes and have the NumPy code. */
#include "native.h"

#define OPERANDS 4
#define EACH(index, count) for (size_t index = 0; index < (count); index++)
#define EACH_ROW(row, words) for (size_t row = 0; row < (words); row += dim)
#define WORD(bytes, index) (((Word *)(bytes))[index])
/* A kernel processes one head of `size` words. Its buffers must not overlap. */
#define KERNEL(name, a, b, c, d)                                                                   \
    static void name(size_t size, size_t dim, uint8_t *restrict a, uint8_t *restrict b,            \
                     uint8_t *restrict c, uint8_t *restrict d)

typedef uint16_t Word __attribute__((aligned(1), may_alias)); /* buffers may be unaligned */
typedef void Kernel(size_t, size_t, uint8_t *, uint8_t *, uint8_t *, uint8_t *);

KERNEL(split_words, offsets, words, low, high) {
    EACH_ROW(row, size) EACH(at, dim) {
        uint16_t moved = WORD(words, row + at) - WORD(offsets, at);
        low[row + at] = (uint8_t)moved;
        high[row + at] = moved >> 8;
    }
}

KERNEL(merge_words, offsets, low, high, words) {
    EACH_ROW(row, size) EACH(at, dim)
        WORD(words, row + at) = (high[row + at] << 8 | low[row + at]) + WORD(offsets, at);
}

/* `sums` gets each channel's sum of exponents, modulo 2**16. */
KERNEL(split_exponents, sums, words, low, exponents) {
    EACH(at, dim) WORD(sums, at) = 0;
    EACH_ROW(row, size) EACH(at, dim) {
        uint16_t word = WORD(words, row + at);
        low[row + at] = (word >> 8 & 0x80) | (word & 0x7F);
        exponents[row + at] = (uint8_t)(word >> 7);
        WORD(sums, at) += word >> 7 & 0xFF;
    }
}

/* `far` gets 1 for each outlier, and 0 for the other words. */
KERNEL(pair_exponents, offsets, exponents, far, pairs) {
    size_t half = size / 2;
    EACH_ROW(row, half) EACH(at, dim) {
        uint8_t first = exponents[row + at] - offsets[at];
        uint8_t second = exponents[half + row + at] - offsets[at];
        pairs[row + at] = (uint8_t)(second << 4) | (first & 15);
    }
    EACH_ROW(row, size) EACH(at, dim)
        far[row + at] = (uint8_t)(exponents[row + at] - offsets[at]) > 15;
}

KERNEL(merge_pairs, offsets, low, pairs, words) {
    EACH(second, 2) {
        size_t start = second * size / 2;
        EACH_ROW(row, size / 2) EACH(at, dim) {
            uint8_t pair = pairs[row + at], rest = low[start + row + at];
            uint8_t exponent = (second ? pair >> 4 : pair & 15) + offsets[at];
            WORD(words, start + row + at) = (rest & 0x80) << 8 | exponent << 7 | (rest & 0x7F);
        }
    }
}

/* Checks the sizes and runs a kernel. `bits` is per channel for operand 0, else per word. */
static PyObject *run(Kernel *kernel, PyObject *args, const char *format, const size_t *bits) {
    Py_ssize_t heads, tokens, dim, words;
    Py_buffer views[OPERANDS];
    if (!PyArg_ParseTuple(args, format, &heads, &tokens, &dim, &views[0], &views[1], &views[2],
                          &views[3]))
        return NULL;
    bool ok = heads > 0 && tokens > 0 && dim > 0 &&
              !__builtin_mul_overflow(heads, tokens, &words) &&
              !__builtin_mul_overflow(words, dim, &words) && words <= PY_SSIZE_T_MAX / 16;
    size_t steps[OPERANDS];
    for (size_t index = 0; ok && index < OPERANDS; index++) {
        steps[index] = (index ? tokens : 1) * dim * bits[index] / 8;
        ok = (size_t)views[index].len == heads * steps[index] && !(bits[index] == 4 && tokens % 2);
    }
    if (ok) {
        PyThreadState *state = 2 * words >= GIL_FREE_BYTES_MIN ? PyEval_SaveThread() : NULL;
        EACH(head, (size_t)heads) {
            uint8_t *at[OPERANDS];
            EACH(index, OPERANDS) at[index] = (uint8_t *)views[index].buf + head * steps[index];
            kernel(tokens * dim, dim, at[0], at[1], at[2], at[3]);
        }
        if (state)
            PyEval_RestoreThread(state);
    }
    EACH(index, OPERANDS) PyBuffer_Release(&views[index]);
    if (!ok)
        return PyErr_Format(PyExc_ValueError, "buffer sizes do not match the shape (%zd, %zd, %zd)",
                            heads, tokens, dim);
    Py_RETURN_NONE;
}

#define EXPORT(name, buffers, ...)                                                                 \
    static PyObject *call_##name(PyObject *module, PyObject *args) {                               \
        return run(name, args, "(nnn)" buffers ":" #name, (const size_t[]){__VA_ARGS__});          \
    }
EXPORT(split_words, "y*y*w*w*", 16, 16, 8, 8)
EXPORT(merge_words, "y*y*y*w*", 16, 8, 8, 16)
EXPORT(split_exponents, "w*y*w*w*", 16, 16, 8, 8)
EXPORT(pair_exponents, "y*y*w*w*", 8, 8, 8, 4)
EXPORT(merge_pairs, "y*y*y*w*", 8, 8, 4, 16)

#define ENTRY(name) {#name, call_##name, METH_VARARGS, NULL}
PyMethodDef plane_functions[] = {
    ENTRY(split_words),    ENTRY(merge_words), ENTRY(split_exponents),
    ENTRY(pair_exponents), ENTRY(merge_pairs), {0},
};
