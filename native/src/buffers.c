/* Holds Python buffers as I/O vectors, so that they can be used without the GIL. */
#include "native.h"

/* Returns the number of contiguous rows of a buffer; -1, with an exception, for other strides. */
static Py_ssize_t count_rows(const Py_buffer *view) {
    if (!view->len || PyBuffer_IsContiguous(view, 'C'))
        return view->len > 0;
    if (view->ndim == 2 && (view->strides[1] == view->itemsize || view->shape[1] == 1))
        return view->shape[0];
    PyErr_SetString(PyExc_BufferError, "expected a contiguous buffer, or contiguous rows");
    return -1;
}

bool buffers_open(Buffers *self, PyObject *const *objects, Py_ssize_t count, bool writable) {
    self->views = count > BUFFERS_INLINE ? PyMem_New(Py_buffer, (size_t)count) : self->inline_views;
    self->vectors = self->inline_vectors;
    self->left = 0;
    self->held = 0;
    size_t total = 0;
    while (self->views && self->held < count) {
        Py_buffer *view = &self->views[self->held];
        if (PyObject_GetBuffer(objects[self->held], view, writable ? PyBUF_STRIDED : PyBUF_STRIDES))
            goto fail;
        self->held++;
        Py_ssize_t rows = count_rows(view);
        if (rows < 0)
            goto fail;
        total = min_size(total + (size_t)rows, PY_SSIZE_T_MAX);
    }
    if (total > BUFFERS_INLINE)
        self->vectors = PyMem_New(struct iovec, total);
    if (!self->views || !self->vectors) {
        PyErr_NoMemory();
        goto fail;
    }
    self->next = self->end = self->vectors;
    for (const Py_buffer *view = self->views; view < self->views + count; view++) {
        for (Py_ssize_t row = 0, rows = count_rows(view); row < rows; row++) {
            char *start = (char *)view->buf + (row ? row * view->strides[0] : 0);
            *self->end++ = (struct iovec){start, (size_t)(view->len / rows)};
        }
        self->left += (size_t)view->len;
    }
    return true;
fail:
    buffers_close(self);
    return false;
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
    if (self->vectors != self->inline_vectors)
        PyMem_Free(self->vectors);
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
