/* Holds Python buffers as I/O vectors, so that they can be used without the GIL. */
#include "native.h"

bool buffers_open(Buffers *self, PyObject *const *objects, Py_ssize_t count, bool writable) {
    self->views = self->inline_views;
    self->next = self->inline_vectors;
    self->left = 0;
    self->held = 0;
    if (count > BUFFERS_INLINE) {
        self->views = PyMem_Malloc((size_t)count * (sizeof(Py_buffer) + sizeof(struct iovec)));
        if (!self->views) {
            PyErr_NoMemory();
            return false;
        }
        self->next = (struct iovec *)(self->views + count);
    }
    self->end = self->next;
    for (; self->held < count; self->held++) {
        Py_buffer *view = &self->views[self->held];
        if (PyObject_GetBuffer(objects[self->held], view, writable ? PyBUF_WRITABLE : 0) < 0) {
            buffers_close(self);
            return false;
        }
        if (view->len)
            *self->end++ = (struct iovec){view->buf, (size_t)view->len};
        self->left += (size_t)view->len;
    }
    return true;
}

bool buffers_open_sequence(Buffers *self, PyObject *sequence, bool writable) {
    PyObject *items = PySequence_Tuple(sequence);
    if (!items)
        return false;
    bool ok = buffers_open(self, PySequence_Fast_ITEMS(items), PyTuple_GET_SIZE(items), writable);
    Py_DECREF(items);
    return ok;
}

void buffers_close(Buffers *self) {
    while (self->held)
        PyBuffer_Release(&self->views[--self->held]);
    if (self->views != self->inline_views)
        PyMem_Free(self->views);
}

void buffers_advance(Buffers *self, size_t count, FrameSums *sums) {
    self->left -= count;
    while (count) {
        size_t size = min_size(count, self->next->iov_len);
        if (sums)
            sums_add(sums, NULL, self->next->iov_base, size);
        self->next->iov_base = (uint8_t *)self->next->iov_base + size;
        self->next->iov_len -= size;
        self->next += !self->next->iov_len;
        count -= size;
    }
}
