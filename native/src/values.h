/* Converts between C and Python values, for the functions of frames.c and items.c. */
#ifndef KVORUM_VALUES_H
#define KVORUM_VALUES_H

#include "native.h"

#define KEY_BYTES 64

/* Reading Python values. None of this runs Python code, so borrowed references stay valid. */

/* Returns the items of a tuple of `size` items, or NULL. */
static inline PyObject **fields_of(PyObject *tuple, Py_ssize_t size) {
    bool fits = PyTuple_Check(tuple) && PyTuple_GET_SIZE(tuple) == size;
    return fits ? PySequence_Fast_ITEMS(tuple) : NULL;
}

static inline PyObject **items_of(PyObject *sequence, size_t *count) {
    static PyObject *none[1];
    if (!PyList_CheckExact(sequence) && !PyTuple_CheckExact(sequence))
        return NULL;
    *count = (size_t)PySequence_Fast_GET_SIZE(sequence);
    return *count ? PySequence_Fast_ITEMS(sequence) : none;
}

static inline bool to_number(PyObject *object, size_t bytes, uint64_t *value) {
    if (!PyLong_Check(object))
        return false;
    *value = PyLong_AsUnsignedLongLong(object);
    if (*value == UINT64_MAX && PyErr_Occurred())
        return false;
    return bytes == 8 || !(*value >> 8 * bytes);
}

/* Stores an integer in a field of a struct; false if it is none or does not fit. */
#define SET(field, object)                                                                         \
    __extension__({                                                                                \
        uint64_t number_ = 0;                                                                      \
        bool fits_ = to_number(object, sizeof(field), &number_);                                   \
        (field) = (__typeof__(field))number_;                                                      \
        fits_;                                                                                     \
    })

/* Creating Python values. */

#define NUMBER(value) PyLong_FromUnsignedLongLong(value)
#define BYTES(data, size) PyBytes_FromStringAndSize(data, (Py_ssize_t)(size))
/* Builds a named tuple from new references, any of which may be NULL after a failure. */
#define RECORD(type, ...)                                                                          \
    new_record(type, (PyObject *[]){__VA_ARGS__},                                                  \
               sizeof((PyObject *[]){__VA_ARGS__}) / sizeof(PyObject *))

static inline PyObject *new_record(PyObject *type, PyObject **fields, size_t count) {
    PyTypeObject *kind = (PyTypeObject *)type;
    bool ok = PyType_Check(type) && PyType_FastSubclass(kind, Py_TPFLAGS_TUPLE_SUBCLASS);
    for (size_t at = 0; at < count; at++)
        ok = ok && fields[at];
    PyObject *record = ok ? kind->tp_alloc(kind, (Py_ssize_t)count) : NULL;
    for (size_t at = 0; at < count; at++) {
        if (record)
            PyTuple_SET_ITEM(record, (Py_ssize_t)at, fields[at]);
        else
            Py_XDECREF(fields[at]);
    }
#if PY_VERSION_HEX >= 0x030E0000
    if (record)
        ((PyTupleObject *)record)->ob_hash = -1; /* not computed yet */
#endif
    return record;
}

/* Stores a new reference in a new list or tuple; if it is NULL, drops the sequence instead. */
static inline void put(PyObject **sequence, size_t at, PyObject *item) {
    if (item)
        PySequence_Fast_ITEMS(*sequence)[at] = item;
    else
        Py_CLEAR(*sequence);
}

static inline void *new_zeroed(PyObject **bytes, size_t size) {
    *bytes = BYTES(NULL, size);
    return *bytes ? memset(PyBytes_AS_STRING(*bytes), 0, size) : NULL;
}

static inline PyObject *keep_if(bool ok, PyObject *object) {
    if (!ok)
        Py_CLEAR(object);
    return object;
}

#endif
