/* What the files of `kvorum.native._native` share. _native.pyi documents the Python interface. */
#ifndef KVORUM_NATIVE_H
#define KVORUM_NATIVE_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdbool.h>
#include <stddef.h>
#include <sys/types.h>
#include <sys/uio.h>

#include "crc32c.h"

/* Shorter work keeps the GIL: a busy thread may not give it back for 5 ms. */
#define GIL_FREE_BYTES_MIN (128 << 10)
#define METHOD(function) ((PyCFunction)(void (*)(void))(function))

static inline size_t min_size(size_t a, size_t b) { return a < b ? a : b; }

/* buffers.c: a sequence of runs (see `kvorum.core.structures.runs`), consumed from the front. */
#define BUFFERS_INLINE 4
typedef struct {
    struct iovec *next; /* the first unconsumed bytes; never empty */
    struct iovec *end;
    struct iovec *vectors;
    size_t left;
    Py_buffer *views;
    Py_ssize_t held;
    Py_buffer inline_views[BUFFERS_INLINE];
    struct iovec inline_vectors[BUFFERS_INLINE];
} Buffers;

/* On failure, these set a Python exception and hold nothing. */
bool buffers_open(Buffers *self, PyObject *const *objects, Py_ssize_t count, bool writable);
bool buffers_open_sequence(Buffers *self, PyObject *sequence, bool writable);
void buffers_close(Buffers *self);
/* Consumes `count` bytes, at most `left`, and adds them to `sums` unless that is NULL. */
typedef struct FrameSums FrameSums;
void buffers_advance(Buffers *self, size_t count, FrameSums *sums);

/* sums.c */
extern PyTypeObject FrameSumsType;
/* Reserves `object` for use without the GIL; None gives NULL. May set a Python exception. */
bool sums_acquire(PyObject *object, FrameSums **sums);
void sums_release(FrameSums *sums);
/* Returns the packed checksums of the complete frames. */
struct iovec sums_finished(FrameSums *self);
/* Adds bytes, and copies them to `target` unless that is NULL. */
void sums_add(FrameSums *self, uint8_t *target, const uint8_t *data, size_t size);
/* Adds up to `limit` bytes from the front of `pieces`, unless some that it added are still unsent.
 * Returns how many are, which `sums_catch_up` then reduces. */
size_t sums_add_ahead(FrameSums *self, const Buffers *pieces, size_t limit);
void sums_catch_up(FrameSums *self, size_t size);

/* stream.c and tls.c. The transfer functions need no GIL and never wait. Like system calls, they
 * return -1 with `errno` set; EPROTO means that `tls_error` has the reason. */
extern PyTypeObject StreamType, TlsContextType;
typedef struct Tls Tls;
ssize_t socket_send(int fd, struct iovec *vectors, size_t count, bool more);
Tls *tls_new(PyObject *context, int fd, const char *server_name);
void tls_free(Tls *self);
const char *tls_error(const Tls *self);
/* Returns 0 when it is complete. After EAGAIN, `events` says what to poll for. */
int tls_handshake(Tls *self, short *events);
ssize_t tls_send(Tls *self, const Buffers *pieces);
/* Sets `drained` if the next call would probably find nothing. */
ssize_t tls_receive(Tls *self, void *target, size_t size, bool *drained);
bool tls_pending(const Tls *self);
/* Frees the buffers that are empty, so that an idle connection holds little memory. */
void tls_trim(Tls *self);
const char *tls_library(void);

/* frames.c: each function returns NULL, with or without an exception, for arguments that it does
 * not accept. `accelerated.c` then calls the Python function. `context` has its result types. */
typedef PyObject *FrameFunction(PyObject *const *context, PyObject *const *args);
typedef struct {
    const char *name;
    FrameFunction *function;
    Py_ssize_t context_size;
    Py_ssize_t args_count;
} FrameCodec;
extern const FrameCodec frame_codecs[];
extern PyTypeObject AcceleratedType;

/* channel.c and reactor.c, for nodes, which run on Linux. */
extern PyTypeObject ChannelType, ReactorType;

/* keys.c: functions like those of frames.c */
FrameFunction hash_blocks, hash_groups, pack_token_ids;

/* items.c: the same */
FrameFunction byte_count, get_items, put_items, split, uniform_parts, whole_parts;

/* columns.c */
extern PyMethodDef column_functions[];

/* planes.c */
extern PyMethodDef plane_functions[];

#endif
