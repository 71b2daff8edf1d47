/* The steps of `Stream`, for `channel.c` too. They need no GIL and never wait. Like system calls,
 * they return -1 with `errno` set, and a read returns 0 at the end of the stream.
 */
#ifndef KVORUM_STREAM_H
#define KVORUM_STREAM_H

#include "native.h"

/* Bytes that were received while looking for the end of a frame. */
typedef struct {
    uint8_t *data;
    size_t begin, end, capacity;
} Inbox;

typedef struct {
    PyObject_HEAD
    PyObject *socket;
    int fd; /* -1 once closed */
    Tls *tls;
    Inbox inbox;
    int receive_errno; /* an error that is raised once the bytes before it are returned */
    int poll_outcome;
    bool busy;
    bool closing; /* `close` was called while another thread was busy */
} Stream;

/* These two consume up to about `limit` bytes of the buffers, and add them to `sums` unless that is
 * NULL. `is_short` is set if the next call would probably fail with EAGAIN. */
ssize_t stream_write(Stream *self, Buffers *pieces, size_t limit, FrameSums *sums, bool more,
                     bool *is_short);
ssize_t stream_read(Stream *self, Buffers *views, size_t limit, FrameSums *sums, bool *is_short);
/* Whether a read may succeed although the socket is not readable. */
bool stream_is_pending(const Stream *self);
/* Frees buffers that an idle connection does not need. */
void stream_trim(Stream *self);

/* inbox.c. A frame is a header and its body. An invalid header counts as a frame without a body or
 * payload, which the parser then rejects. */
bool inbox_has_frame(const Inbox *self);
/* Reads more of an incomplete frame. */
ssize_t inbox_fill(Stream *stream, bool *is_short);
/* Consumes a complete frame and returns `(header, body)` as bytes. Needs the GIL. */
PyObject *inbox_take_frame(Inbox *self, uint64_t *payload_bytes);
/* Moves buffered bytes to `views`, and returns their number. */
size_t inbox_copy(Inbox *self, Buffers *views, FrameSums *sums);
void inbox_trim(Inbox *self);

/* In place of an `errno`: the stream has ended. */
#define END_ERRNO (-1)
/* These need the GIL. `stream_error` returns a new `OSError` or `EOFError`. */
PyObject *stream_error(Stream *self, int number);
PyObject *stream_close(Stream *self, PyObject *unused);

#endif
