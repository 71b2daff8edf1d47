/* `FrameSums`: the CRC-32C of consecutive frames, computed while bytes are copied or received. */
#include "native.h"

struct FrameSums {
    PyObject_HEAD
    uint32_t *frames; /* the checksums of the first `done` frames, then the sizes of the others */
    Py_ssize_t count;
    Py_ssize_t done;
    long long remaining; /* of the current frame; negative once bytes follow the last one */
    size_t ahead; /* bytes that were added and are not sent yet */
    uint32_t crc;
    bool busy;
};

void sums_add(FrameSums *self, uint8_t *target, const uint8_t *data, size_t size) {
    while (size && self->remaining > 0) {
        size_t piece = min_size(size, (size_t)self->remaining);
        if (target) {
            self->crc = crc32c_copy(self->crc, target, data, piece);
            target += piece;
        } else {
            self->crc = crc32c(self->crc, data, piece);
        }
        data += piece;
        size -= piece;
        self->remaining -= (long long)piece;
        if (!self->remaining) {
            self->frames[self->done++] = self->crc;
            self->crc = 0;
            self->remaining = self->done < self->count ? self->frames[self->done] : 0;
        }
    }
    if (size && target)
        memmove(target, data, size);
    self->remaining -= (long long)size;
}

size_t sums_add_ahead(FrameSums *self, const Buffers *pieces, size_t limit) {
    if (self->ahead)
        return self->ahead;
    for (const struct iovec *at = pieces->next; at < pieces->end && self->ahead < limit; at++) {
        size_t size = min_size(at->iov_len, limit - self->ahead);
        sums_add(self, NULL, at->iov_base, size);
        self->ahead += size;
    }
    return self->ahead;
}

void sums_catch_up(FrameSums *self, size_t size) { self->ahead -= size; }

struct iovec sums_finished(FrameSums *self) {
    return (struct iovec){self->frames, sizeof *self->frames * (size_t)self->done};
}

bool sums_acquire(PyObject *object, FrameSums **sums) {
    *sums = NULL;
    if (object == Py_None)
        return true;
    if (!PyObject_TypeCheck(object, &FrameSumsType)) {
        PyErr_SetString(PyExc_TypeError, "expected FrameSums or None");
        return false;
    }
    if (((FrameSums *)object)->busy) {
        PyErr_SetString(PyExc_RuntimeError, "FrameSums is in use by another thread");
        return false;
    }
    *sums = (FrameSums *)object;
    (*sums)->busy = true;
    return true;
}

void sums_release(FrameSums *sums) {
    if (sums)
        sums->busy = false;
}

static PyObject *sums_new(PyTypeObject *type, PyObject *args, PyObject *kwargs) {
    static char *names[] = {"frame_sizes", NULL};
    PyObject *sizes;
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "O", names, &sizes) ||
        !(sizes = PySequence_Tuple(sizes)))
        return NULL;
    FrameSums *self = (FrameSums *)type->tp_alloc(type, 0);
    if (self && !(self->frames = PyMem_New(uint32_t, (size_t)PyTuple_GET_SIZE(sizes))))
        PyErr_NoMemory();
    while (!PyErr_Occurred() && self->count < PyTuple_GET_SIZE(sizes)) {
        long long size = PyLong_AsLongLong(PyTuple_GET_ITEM(sizes, self->count));
        if ((size < 0 || size > UINT32_MAX) && !PyErr_Occurred())
            PyErr_Format(PyExc_ValueError, "invalid frame size %lld", size);
        self->frames[self->count++] = (uint32_t)size;
    }
    Py_DECREF(sizes);
    if (PyErr_Occurred()) {
        Py_XDECREF(self);
        return NULL;
    }
    self->remaining = self->count ? self->frames[0] : 0;
    return (PyObject *)self;
}

static void sums_dealloc(FrameSums *self) {
    PyMem_Free(self->frames);
    Py_TYPE(self)->tp_free(self);
}

/* Consumes `sources`, and copies them unless `targets` is NULL. */
static PyObject *consume(PyObject *object, Buffers *sources, Buffers *targets) {
    FrameSums *self;
    if (!sums_acquire(object, &self))
        return NULL;
    PyThreadState *thread = sources->left < GIL_FREE_BYTES_MIN ? NULL : PyEval_SaveThread();
    while (targets && sources->left) {
        size_t size = min_size(sources->next->iov_len, targets->next->iov_len);
        sums_add(self, targets->next->iov_base, sources->next->iov_base, size);
        buffers_advance(sources, size, NULL);
        buffers_advance(targets, size, NULL);
    }
    buffers_advance(sources, sources->left, self);
    if (thread)
        PyEval_RestoreThread(thread);
    sums_release(self);
    Py_RETURN_NONE;
}

static PyObject *sums_update(PyObject *self, PyObject *const *args, Py_ssize_t count) {
    Buffers chunks;
    if (!buffers_open(&chunks, args, count, false))
        return NULL;
    PyObject *result = consume(self, &chunks, NULL);
    buffers_close(&chunks);
    return result;
}

static PyObject *sums_copy(PyObject *self, PyObject *args) {
    PyObject *from, *to, *result = NULL;
    Buffers sources, targets;
    if (!PyArg_UnpackTuple(args, "copy", 2, 2, &from, &to) ||
        !buffers_open_sequence(&sources, from, false))
        return NULL;
    if (buffers_open_sequence(&targets, to, true)) {
        if (sources.left == targets.left)
            result = consume(self, &sources, &targets);
        else
            PyErr_Format(PyExc_ValueError, "cannot copy %zu bytes to %zu", sources.left,
                         targets.left);
        buffers_close(&targets);
    }
    buffers_close(&sources);
    return result;
}

static PyObject *sums_packed(FrameSums *self, void *closure) {
    return PyBytes_FromStringAndSize((char *)self->frames, 4 * self->done);
}

static PyObject *sums_remaining(FrameSums *self, void *closure) {
    return PyLong_FromLongLong(self->remaining);
}

PyTypeObject FrameSumsType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "kvorum.native._native.FrameSums",
    .tp_basicsize = sizeof(FrameSums),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_BASETYPE,
    .tp_new = sums_new,
    .tp_dealloc = (destructor)sums_dealloc,
    .tp_methods = (PyMethodDef[]){
        {"update", METHOD(sums_update), METH_FASTCALL, NULL},
        {"copy", sums_copy, METH_VARARGS, NULL},
        {0},
    },
    .tp_getset = (PyGetSetDef[]){
        {"packed", (getter)sums_packed, NULL, NULL, NULL},
        {"remaining", (getter)sums_remaining, NULL, NULL, NULL},
        {0},
    },
};
