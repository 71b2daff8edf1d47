/* Builds and checks the items of a whole request in one call. Each function equals the Python one of
 * its name for the input that it accepts, and declines the rest.
 */
#include "values.h"

/* The function of `kvorum.core.structures.runs`. */
PyObject *byte_count(PyObject *const *context, PyObject *const *args) {
    size_t count, total = 0;
    PyObject **runs = items_of(args[0], &count);
    for (size_t at = 0; runs && at < count; at++) {
        Py_buffer view;
        if (!PyMemoryView_Check(runs[at]) && !PyBytes_CheckExact(runs[at]))
            return NULL;
        if (PyObject_GetBuffer(runs[at], &view, PyBUF_FULL_RO) < 0)
            return NULL;
        bool overflows = __builtin_add_overflow(total, (size_t)view.len, &total);
        PyBuffer_Release(&view);
        if (overflows)
            return NULL;
    }
    return runs ? NUMBER(total) : NULL;
}

/* Allocating a container can run finalizers, which could change a list. So the functions below
 * work on a copy. */
static PyObject *tuple_of(PyObject *sequence) {
    bool is_plain = PyList_CheckExact(sequence) || PyTuple_CheckExact(sequence);
    return is_plain || PyRange_Check(sequence) ? PySequence_Tuple(sequence) : NULL;
}

/* The function of `kvorum.core.structures.columns`. */
PyObject *split(PyObject *const *context, PyObject *const *args) {
    PyObject *data = args[0], *sizes = PyBytes_CheckExact(data) ? tuple_of(args[1]) : NULL;
    if (!sizes)
        return NULL;
    size_t count = (size_t)PyTuple_GET_SIZE(sizes), done = 0, total = (size_t)PyBytes_GET_SIZE(data);
    PyObject *pieces = PyTuple_New((Py_ssize_t)count);
    for (size_t at = 0; pieces && at < count; at++) {
        uint32_t size;
        bool fits = SET(size, PyTuple_GET_ITEM(sizes, at)) && size <= total - done;
        put(&pieces, at, fits ? BYTES(PyBytes_AS_STRING(data) + done, size) : NULL);
        done += size;
    }
    Py_DECREF(sizes);
    return keep_if(done == total, pieces);
}

/* The function of `kvorum.client.transport.bulk.get`. context: GetItem */
PyObject *get_items(PyObject *const *context, PyObject *const *args) {
    PyObject *part = args[1], **frames = fields_of(args[2], 2);
    PyObject *blocks = frames ? tuple_of(args[0]) : NULL;
    if (!blocks)
        return NULL;
    size_t count = (size_t)PyTuple_GET_SIZE(blocks);
    PyObject *items = PyList_New((Py_ssize_t)count);
    for (size_t at = 0; items && at < count; at++) {
        PyObject **block = fields_of(PyTuple_GET_ITEM(blocks, at), 7);
        put(&items, at,
            block ? RECORD(context[0], Py_NewRef(block[1]), Py_NewRef(part), Py_NewRef(block[3]),
                           Py_NewRef(block[2]), Py_NewRef(frames[0]), Py_NewRef(frames[1]))
                  : NULL);
    }
    Py_DECREF(blocks);
    return items;
}

/* The function of `kvorum.node.bulk.requests.get`. context: Part, PartSpan */
PyObject *whole_parts(PyObject *const *context, PyObject *const *args) {
    PyObject *answers = tuple_of(args[0]), *items = answers ? tuple_of(args[1]) : NULL;
    bool ok = items && Py_SIZE(answers) <= Py_SIZE(items);
    PyObject *parts = ok ? PyList_New(Py_SIZE(answers)) : NULL;
    for (size_t at = 0; parts && at < (size_t)Py_SIZE(answers); at++) {
        PyObject *answer = PyTuple_GET_ITEM(answers, at);
        PyObject **span = fields_of(answer, 6), **item = fields_of(PyTuple_GET_ITEM(items, at), 6);
        uint16_t begin, end;
        ok = span && Py_IS_TYPE(answer, (PyTypeObject *)context[1]) && item &&
             SET(begin, item[4]) && SET(end, item[5]) && !begin && !end;
        put(&parts, at,
            ok ? RECORD(context[0], NUMBER(0), Py_NewRef(span[5]), Py_NewRef(span[4]),
                        Py_NewRef(span[0]), Py_NewRef(span[1]), Py_NewRef(span[2]),
                        Py_NewRef(span[3]))
               : NULL);
    }
    Py_XDECREF(items);
    Py_XDECREF(answers);
    return parts;
}

static bool same_number(PyObject *a, PyObject *b) {
    uint64_t first, second;
    return a == b || (SET(first, a) && SET(second, b) && first == second);
}

static bool same_sizes(PyObject *a, PyObject *b) {
    if (!PyTuple_CheckExact(a) || !PyTuple_CheckExact(b) || Py_SIZE(a) != Py_SIZE(b))
        return false;
    for (Py_ssize_t at = 0; a != b && at < Py_SIZE(a); at++)
        if (!same_number(PyTuple_GET_ITEM(a, at), PyTuple_GET_ITEM(b, at)))
            return false;
    return true;
}

/* The function of `kvorum.client.transport.bulk.get`. It declines where that returns None. */
PyObject *uniform_parts(PyObject *const *context, PyObject *const *args) {
    size_t count = 0, item_count = 0, size = 0;
    uint32_t first;
    PyObject **parts = items_of(args[0], &count), **items = items_of(args[1], &item_count);
    if (!parts || !items || !count || !SET(first, args[2]) || first + count > item_count)
        return NULL;
    PyObject *shape = args[3];
    for (size_t at = 0; at < count; at++) {
        PyObject **part = fields_of(parts[at], 7), **item = fields_of(items[first + at], 6);
        uint8_t miss, codec;
        if (!part || !item || !SET(miss, part[0]) || !SET(codec, part[1]) || miss || codec)
            return NULL;
        if (shape == Py_None)
            shape = part[5];
        if (!same_number(part[2], item[2]) || !same_sizes(part[5], shape) ||
            !PyBytes_CheckExact(part[6]))
            return NULL;
        size += (size_t)PyBytes_GET_SIZE(part[6]);
    }
    PyObject *checksums = BYTES(NULL, size);
    for (size_t at = 0, done = 0; checksums && at < count; at++) {
        PyObject *one = PyTuple_GET_ITEM(parts[at], 6);
        memcpy(PyBytes_AS_STRING(checksums) + done, PyBytes_AS_STRING(one), (size_t)Py_SIZE(one));
        done += (size_t)Py_SIZE(one);
    }
    return checksums;
}

/* Returns the sum of a tuple of frame sizes. */
static PyObject *size_of(PyObject *frames) {
    uint64_t total = 0;
    for (Py_ssize_t at = 0; at < PyTuple_GET_SIZE(frames); at++) {
        uint32_t size;
        if (!SET(size, PyTuple_GET_ITEM(frames, at)))
            return NULL;
        total += size;
    }
    return NUMBER(total);
}

/* Returns the slot of a segment's first key, as `kvorum.core.keys.slot_of` does. */
static PyObject *slot_of(PyObject *key) {
    if (!PyBytes_CheckExact(key) || PyBytes_GET_SIZE(key) != KEY_BYTES)
        return NULL;
    const uint8_t *bytes = (const uint8_t *)PyBytes_AS_STRING(key);
    return NUMBER((unsigned)(bytes[0] << 6 | bytes[1] >> 2));
}

/* The function of `kvorum.client.transport.store_messages`. context: PutItem */
PyObject *put_items(PyObject *const *context, PyObject *const *args) {
    PyObject **chain = fields_of(args[0], 5), *part = args[4], *parts = args[5], *codec = args[6];
    uint32_t segment_blocks;
    if (!chain || !PyTuple_CheckExact(chain[1]) || !PyBool_Check(chain[4]) ||
        !SET(segment_blocks, args[3]) || !segment_blocks)
        return NULL;
    PyObject *root = chain[0], **keys = PySequence_Fast_ITEMS(chain[1]);
    PyObject *indices = tuple_of(args[1]), *shapes = indices ? tuple_of(args[2]) : NULL;
    bool ok = shapes && Py_SIZE(shapes) == Py_SIZE(indices);
    PyObject *items = ok ? PyList_New(Py_SIZE(indices)) : NULL;
    for (size_t at = 0; items && at < (size_t)Py_SIZE(indices); at++) {
        PyObject *frames = PyTuple_GET_ITEM(shapes, at), *checksums;
        uint32_t index;
        if (!SET(index, PyTuple_GET_ITEM(indices, at)) || index >= Py_SIZE(chain[1]) ||
            !PyTuple_CheckExact(frames) ||
            !new_zeroed(&checksums, sizeof(uint32_t) * (size_t)Py_SIZE(frames))) {
            Py_CLEAR(items);
            break;
        }
        uint32_t depth = chain[4] == Py_True ? 0 : index;
        put(&items, at,
            RECORD(context[0], Py_NewRef(keys[index]), Py_NewRef(depth ? keys[depth - 1] : root),
                   NUMBER(depth), slot_of(keys[index - index % segment_blocks]), Py_NewRef(part),
                   Py_NewRef(parts), Py_NewRef(frames), checksums, NUMBER(0), Py_NewRef(codec),
                   NUMBER(0), size_of(frames)));
    }
    Py_XDECREF(shapes);
    Py_XDECREF(indices);
    return items;
}
