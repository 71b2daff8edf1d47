/* Reads and writes many rows of a table's column; see `kvorum.core.structures.columns`. */
#include "native.h"

/* A list, or else an array of integers. */
typedef struct {
    PyObject *list;
    Py_buffer view;
    bool is_signed;
} Column;

static bool column_open(Column *self, PyObject *object) {
    self->list = PyList_CheckExact(object) ? object : NULL;
    if (self->list)
        return true;
    if (PyObject_GetBuffer(object, &self->view, PyBUF_CONTIG | PyBUF_FORMAT) < 0)
        return false;
    const char *code = self->view.format;
    self->is_signed = code[0] == 'i' || code[0] == 'q';
    if (self->view.ndim == 1 && code[0] && !code[1] && strchr("BHiIqQ", code[0]))
        return true;
    PyErr_Format(PyExc_TypeError, "unsupported column format %s", code);
    PyBuffer_Release(&self->view);
    return false;
}

static void column_close(Column *self) {
    if (!self->list)
        PyBuffer_Release(&self->view);
}

/* Returns the row at `at` of a list or tuple; -1, with an exception, if the column lacks it. */
static Py_ssize_t row_at(const Column *self, PyObject *rows, Py_ssize_t at) {
    Py_ssize_t row = PyLong_AsSsize_t(PySequence_Fast_GET_ITEM(rows, at));
    if (row >= 0 && row < (self->list ? PyList_GET_SIZE(self->list) : self->view.shape[0]))
        return row;
    if (!PyErr_Occurred())
        PyErr_Format(PyExc_IndexError, "row %zd is out of range", row);
    return -1;
}

/* Integers are copied by their low bytes, since both supported CPUs are little-endian. */
static PyObject *column_get(const Column *self, Py_ssize_t row) {
    if (self->list)
        return Py_NewRef(PyList_GET_ITEM(self->list, row));
    size_t size = (size_t)self->view.itemsize;
    uint64_t bits = 0;
    memcpy(&bits, (char *)self->view.buf + (size_t)row * size, size);
    if (!self->is_signed)
        return PyLong_FromUnsignedLongLong(bits);
    return PyLong_FromLongLong(size == 4 ? (int32_t)bits : (int64_t)bits);
}

static bool column_set(Column *self, Py_ssize_t row, PyObject *value) {
    if (self->list)
        return PyList_SetItem(self->list, row, Py_NewRef(value)) == 0;
    if (!PyLong_Check(value)) {
        PyErr_SetString(PyExc_TypeError, "expected an integer");
        return false;
    }
    size_t size = (size_t)self->view.itemsize;
    uint64_t bits =
        self->is_signed ? (uint64_t)PyLong_AsLongLong(value) : PyLong_AsUnsignedLongLong(value);
    if (bits == UINT64_MAX && PyErr_Occurred())
        return false;
    if (size < 8 && (self->is_signed ? (int64_t)bits != (int32_t)bits : bits >> 8 * size != 0)) {
        PyErr_SetString(PyExc_OverflowError, "value does not fit the column");
        return false;
    }
    memcpy((char *)self->view.buf + (size_t)row * size, &bits, size);
    return true;
}

/* Writes `values`, or `value` if that is NULL. Replacing an object can run any Python code, so the
 * sizes are read again for each row. */
static bool write_rows(PyObject *object, PyObject *rows, PyObject *values, PyObject *value) {
    Column column;
    if (!column_open(&column, object))
        return false;
    bool ok = true;
    for (Py_ssize_t at = 0; ok; at++) {
        if (values && PySequence_Fast_GET_SIZE(values) != PySequence_Fast_GET_SIZE(rows)) {
            PyErr_SetString(PyExc_ValueError, "expected one value for each row");
            ok = false;
        } else if (at >= PySequence_Fast_GET_SIZE(rows)) {
            break;
        } else {
            Py_ssize_t row = row_at(&column, rows, at);
            ok = row >= 0 &&
                 column_set(&column, row, values ? PySequence_Fast_GET_ITEM(values, at) : value);
        }
    }
    column_close(&column);
    return ok;
}

/* Checks the number of arguments, and returns the second as a list or tuple. */
static PyObject *rows_of(PyObject *const *args, Py_ssize_t count, Py_ssize_t wanted) {
    if (count != wanted)
        return PyErr_Format(PyExc_TypeError, "expected %zd arguments, got %zd", wanted, count);
    return PySequence_Fast(args[1], "expected a sequence of rows");
}

static PyObject *gather(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    Column column;
    PyObject *rows = rows_of(args, count, 2);
    PyObject *values = rows ? PyList_New(0) : NULL;
    if (values && column_open(&column, args[0])) {
        for (Py_ssize_t at = 0; values && at < PySequence_Fast_GET_SIZE(rows); at++) {
            Py_ssize_t row = row_at(&column, rows, at);
            PyObject *value = row < 0 ? NULL : column_get(&column, row);
            if (!value || PyList_Append(values, value) < 0)
                Py_CLEAR(values);
            Py_XDECREF(value);
        }
        column_close(&column);
    } else {
        Py_CLEAR(values);
    }
    Py_XDECREF(rows);
    return values;
}

static PyObject *scatter(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    PyObject *rows = rows_of(args, count, 3);
    PyObject *values = rows ? PySequence_Fast(args[2], "expected a sequence of values") : NULL;
    bool ok = values && write_rows(args[0], rows, values, NULL);
    Py_XDECREF(values);
    Py_XDECREF(rows);
    return ok ? Py_NewRef(Py_None) : NULL;
}

static PyObject *fill(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    PyObject *rows = rows_of(args, count, 3);
    PyObject *columns = rows ? PySequence_Tuple(args[0]) : NULL;
    bool ok = columns != NULL;
    for (Py_ssize_t at = 0; ok && at < PyTuple_GET_SIZE(columns); at++)
        ok = write_rows(PyTuple_GET_ITEM(columns, at), rows, NULL, args[2]);
    Py_XDECREF(columns);
    Py_XDECREF(rows);
    return ok ? Py_NewRef(Py_None) : NULL;
}

/* Returns a named tuple of the first `size` fields of a tuple. */
static PyObject *record_of(PyTypeObject *kind, Py_ssize_t size, PyObject *fields) {
    if (!PyTuple_Check(fields) || PyTuple_GET_SIZE(fields) < size)
        return PyErr_Format(PyExc_TypeError, "expected a tuple of at least %zd fields", size);
    PyObject *record = kind->tp_alloc(kind, size);
    for (Py_ssize_t at = 0; record && at < size; at++)
        PyTuple_SET_ITEM(record, at, Py_NewRef(PyTuple_GET_ITEM(fields, at)));
#if PY_VERSION_HEX >= 0x030E0000
    if (record)
        ((PyTupleObject *)record)->ob_hash = -1; /* not computed yet */
#endif
    return record;
}

static PyObject *records(PyObject *module, PyObject *const *args, Py_ssize_t count) {
    static PyObject *name;
    if (count != 2 || !PyType_Check(args[0]) ||
        !PyType_FastSubclass((PyTypeObject *)args[0], Py_TPFLAGS_TUPLE_SUBCLASS))
        return PyErr_Format(PyExc_TypeError, "expected a named tuple's class and rows");
    if (!name && !(name = PyUnicode_InternFromString("_fields")))
        return NULL;
    PyObject *names = PyObject_GetAttr(args[0], name);
    Py_ssize_t size = names ? PyObject_Length(names) : -1;
    Py_XDECREF(names);
    PyObject *rows = size < 0 ? NULL : PyObject_GetIter(args[1]);
    PyObject *made = rows ? PyList_New(0) : NULL;
    for (PyObject *fields; made && (fields = PyIter_Next(rows)); Py_DECREF(fields)) {
        PyObject *record = record_of((PyTypeObject *)args[0], size, fields);
        if (!record || PyList_Append(made, record) < 0)
            Py_CLEAR(made);
        Py_XDECREF(record);
    }
    Py_XDECREF(rows);
    if (PyErr_Occurred())
        Py_CLEAR(made);
    return made;
}

PyMethodDef column_functions[] = {
    {"records", METHOD(records), METH_FASTCALL, NULL},
    {"gather", METHOD(gather), METH_FASTCALL, NULL},
    {"scatter", METHOD(scatter), METH_FASTCALL, NULL},
    {"fill", METHOD(fill), METH_FASTCALL, NULL},
    {0},
};
