/* `Stream`: scatter/gather I/O on a socket, plain or TLS, without the GIL.
 * `kvorum.wire.stream` documents the methods and has their Python equivalent.
 */
#include "stream.h"

#include <math.h>
#include <poll.h>
#include <sys/socket.h>
#include <time.h>

#ifndef MSG_MORE
#define MSG_MORE 0
#endif
#ifndef MSG_NOSIGNAL
#define MSG_NOSIGNAL 0
#endif

#define VECTORS_MAX 1024
/* Bytes per system call when they are checksummed, so that the second pass finds them in the CPU
 * cache. Each call has its cost too: a quarter of these sizes was slower. */
#define SUMMED_READ_BYTES (1 << 20)
#define SUMMED_WRITE_BYTES (512 << 10)
#define LONG_READ_BYTES (60 << 10)
#define WAIT_S_MAX 3600.0
/* A longer gap between two checks of a busy poll means that the thread was preempted. */
#define PREEMPTED_S 100e-6

/* The values of `kvorum.core.pacing.busy_poll.PollOutcome`. */
enum { NOT_POLLED, ARRIVED, EXPIRED, PREEMPTED };

/* One call of a method that transfers bytes. */
typedef struct {
    Buffers buffers;
    FrameSums *sums;
    double wait_s, poll_s, deadline;
    bool flag; /* `more` or `fill` */
    size_t done;
    int error;
} Transfer;

static double now_s(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (double)now.tv_sec + (double)now.tv_nsec * 1e-9;
}

/* Returns false at the deadline. Python's signal handlers run later, so callers keep waits short. */
static bool wait_ready(int fd, short events, double deadline) {
    double left_s = deadline - now_s();
    return left_s > 0 && poll(&(struct pollfd){fd, events, 0}, 1, (int)ceil(left_s * 1e3));
}

static int busy_poll(int fd, double poll_s) {
    for (double began = now_s(), checked = began;;) {
        if (poll(&(struct pollfd){fd, POLLIN, 0}, 1, 0) > 0)
            return ARRIVED;
        double now = now_s();
        if (now - checked > PREEMPTED_S)
            return PREEMPTED;
        if (now - began >= poll_s)
            return EXPIRED;
        checked = now;
    }
}

ssize_t socket_send(int fd, struct iovec *vectors, size_t count, bool more) {
    struct msghdr message = {.msg_iov = vectors, .msg_iovlen = count};
    return sendmsg(fd, &message, MSG_NOSIGNAL | (more ? MSG_MORE : 0));
}

/* Makes one system call for the front of `buffers`. */
static ssize_t move_plain(int fd, Buffers *buffers, size_t limit, bool sending, bool more,
                          bool *is_short) {
    size_t count = 0, size = 0;
    while (size < limit && count < VECTORS_MAX && buffers->next + count < buffers->end)
        size += buffers->next[count++].iov_len;
    size_t excess = size > limit ? size - limit : 0;
    buffers->next[count - 1].iov_len -= excess;
    struct msghdr message = {.msg_iov = buffers->next, .msg_iovlen = count};
    ssize_t moved =
        sending ? socket_send(fd, buffers->next, count, more) : recvmsg(fd, &message, 0);
    buffers->next[count - 1].iov_len += excess;
    /* More has probably arrived by the time that a long read is checksummed. */
    *is_short = (size_t)moved < size - excess && (sending || moved < LONG_READ_BYTES);
    return moved;
}

/* The checksum comes first: it prefetches, while the kernel's copy evicts its own source. */
static ssize_t write_summed(Stream *self, Buffers *pieces, FrameSums *sums, bool more,
                            bool *is_short) {
    size_t size = sums_add_ahead(sums, pieces, SUMMED_WRITE_BYTES);
    ssize_t sent = move_plain(self->fd, pieces, size, true, more, is_short);
    if (sent > 0) {
        buffers_advance(pieces, (size_t)sent, NULL);
        sums_catch_up(sums, (size_t)sent);
    }
    return sent;
}

ssize_t stream_write(Stream *self, Buffers *pieces, size_t limit, FrameSums *sums, bool more,
                     bool *is_short) {
    *is_short = false;
    if (sums && !self->tls)
        return write_summed(self, pieces, sums, more, is_short);
    ssize_t sent = self->tls ? tls_send(self->tls, pieces)
                             : move_plain(self->fd, pieces, limit, true, more, is_short);
    if (sent > 0)
        buffers_advance(pieces, (size_t)sent, sums);
    return sent;
}

ssize_t stream_read(Stream *self, Buffers *views, size_t limit, FrameSums *sums, bool *is_short) {
    *is_short = false;
    ssize_t got = (ssize_t)inbox_copy(&self->inbox, views, sums);
    if (got)
        return got;
    got = self->tls ? tls_receive(self->tls, views->next->iov_base, views->next->iov_len, is_short)
                    : move_plain(self->fd, views, limit, false, false, is_short);
    if (got > 0)
        buffers_advance(views, (size_t)got, sums);
    return got;
}

bool stream_is_pending(const Stream *self) {
    return self->inbox.begin < self->inbox.end || (self->tls && tls_pending(self->tls));
}

void stream_trim(Stream *self) {
    inbox_trim(&self->inbox);
    if (self->tls)
        tls_trim(self->tls);
}

static bool is_late(const Transfer *transfer) {
    return transfer->wait_s > 0 && now_s() >= transfer->deadline;
}

/* Returns whether all of `pieces` were sent. */
static bool send_all(Stream *self, Transfer *transfer, Buffers *pieces, FrameSums *sums) {
    while (pieces->left) {
        bool full;
        ssize_t sent = stream_write(self, pieces, SIZE_MAX, sums, transfer->flag, &full);
        if (sent >= 0) {
            transfer->done += (size_t)sent;
            if (!pieces->left || is_late(transfer))
                break;
        } else if (errno != EAGAIN && errno != EINTR) {
            transfer->error = errno;
            break;
        }
        if ((sent < 0 || full) && !wait_ready(self->fd, POLLOUT, transfer->deadline)) {
            transfer->error = transfer->done ? 0 : EAGAIN;
            break;
        }
    }
    return !pieces->left;
}

static bool wait_readable(Stream *self, Transfer *transfer) {
    if (transfer->poll_s > 0 && self->poll_outcome <= ARRIVED &&
        (self->poll_outcome = busy_poll(self->fd, transfer->poll_s)) == ARRIVED)
        return now_s() < transfer->deadline;
    return wait_ready(self->fd, POLLIN, transfer->deadline);
}

static void receive_all(Stream *self, Transfer *transfer) {
    Buffers *views = &transfer->buffers;
    self->poll_outcome = NOT_POLLED;
    while (!self->receive_errno) {
        bool drained;
        FrameSums *sums = transfer->sums;
        ssize_t got = stream_read(self, views, sums ? SUMMED_READ_BYTES : SIZE_MAX, sums, &drained);
        if (!got)
            return;
        if (got > 0) {
            transfer->done += (size_t)got;
            if (!views->left || is_late(transfer))
                return;
            if (!drained)
                continue;
        } else if (errno != EAGAIN && errno != EINTR) {
            self->receive_errno = errno;
            break;
        }
        if ((transfer->done && !transfer->flag) || !wait_readable(self, transfer)) {
            transfer->error = transfer->done ? 0 : EAGAIN;
            return;
        }
    }
    transfer->error = transfer->done ? 0 : self->receive_errno;
}

/* Reads until the inbox has a frame, and returns whether it has. A timeout is no error. */
static bool await_frame(Stream *self, Transfer *transfer) {
    while (!inbox_has_frame(&self->inbox)) {
        bool drained = true;
        ssize_t got = self->receive_errno ? -1 : inbox_fill(self, &drained);
        if (self->receive_errno || !got || (got < 0 && errno != EAGAIN && errno != EINTR)) {
            transfer->error = self->receive_errno ? self->receive_errno : got ? errno : END_ERRNO;
            return false;
        }
        bool must_wait = got < 0 || (drained && !inbox_has_frame(&self->inbox));
        if (must_wait && !wait_readable(self, transfer))
            return false;
    }
    return true;
}

PyObject *stream_error(Stream *self, int number) {
    const char *text = self->tls && number == EPROTO ? tls_error(self->tls) : strerror(number);
    if (number == END_ERRNO)
        return PyObject_CallFunction(PyExc_EOFError, "s", "the peer closed the connection");
    return PyObject_CallFunction(PyExc_OSError, "is", number, text);
}

static PyObject *raise_errno(Stream *self, int number) {
    PyObject *error = stream_error(self, number);
    if (error)
        PyErr_SetObject((PyObject *)Py_TYPE(error), error);
    Py_XDECREF(error);
    return NULL;
}

PyObject *stream_close(Stream *self, PyObject *unused) {
    self->closing = self->busy;
    if (self->busy) /* the descriptor must not be reused under the other thread */
        Py_RETURN_NONE;
    self->fd = -1;
    tls_free(self->tls);
    self->tls = NULL;
    return PyObject_CallMethod(self->socket, "close", NULL);
}

static bool enter(Stream *self) {
    if (self->busy)
        PyErr_SetString(PyExc_RuntimeError, "Stream is in use by another thread");
    else if (self->fd < 0)
        raise_errno(self, EBADF);
    else
        return self->busy = true;
    return false;
}

static bool leave(Stream *self) {
    self->busy = false;
    stream_trim(self);
    if (!self->closing)
        return true;
    PyObject *closed = stream_close(self, NULL);
    Py_XDECREF(closed);
    return closed;
}

static bool to_seconds(PyObject *object, double *seconds) {
    *seconds = fmin(fmax(PyFloat_AsDouble(object), 0), WAIT_S_MAX);
    return !PyErr_Occurred();
}

/* The arguments are buffers, skip, sums, wait_s, `more` or `fill`, and for a receive poll_s. */
static PyObject *run(Stream *self, PyObject *const *args, Py_ssize_t count, bool sending) {
    if (count < 1 || count > 6 - sending)
        return PyErr_Format(PyExc_TypeError, "expected 1 to %d arguments", 6 - sending);
    Transfer transfer = {.flag = count > 4 && args[4] == Py_True};
    size_t skip = count > 1 ? PyLong_AsSize_t(args[1]) : 0;
    if (PyErr_Occurred() || (count > 3 && !to_seconds(args[3], &transfer.wait_s)) ||
        (count > 5 && !to_seconds(args[5], &transfer.poll_s)) ||
        !buffers_open_sequence(&transfer.buffers, args[0], !sending))
        return NULL;
    PyObject *result = NULL;
    if (skip >= transfer.buffers.left) {
        PyErr_SetString(PyExc_ValueError, "no bytes to transfer");
    } else if (sums_acquire(count > 2 ? args[2] : Py_None, &transfer.sums) && enter(self)) {
        buffers_advance(&transfer.buffers, skip, NULL);
        Py_BEGIN_ALLOW_THREADS
        transfer.deadline = transfer.wait_s > 0 ? now_s() + transfer.wait_s : 0;
        if (sending)
            send_all(self, &transfer, &transfer.buffers, transfer.sums);
        else
            receive_all(self, &transfer);
        Py_END_ALLOW_THREADS
        if (leave(self))
            result = transfer.error ? raise_errno(self, transfer.error)
                                    : PyLong_FromSize_t(transfer.done);
    }
    sums_release(transfer.sums);
    buffers_close(&transfer.buffers);
    return result;
}

static PyObject *stream_send(Stream *self, PyObject *const *args, Py_ssize_t count) {
    return run(self, args, count, true);
}

static PyObject *stream_receive(Stream *self, PyObject *const *args, Py_ssize_t count) {
    return run(self, args, count, false);
}

/* Ends a call that waited for a frame. Returns it, or None after a timeout. */
static PyObject *finish_with_frame(Stream *self, const Transfer *transfer, bool has_frame) {
    uint64_t payload_bytes;
    PyObject *result = has_frame ? inbox_take_frame(&self->inbox, &payload_bytes)
                       : transfer->error ? raise_errno(self, transfer->error)
                                         : Py_NewRef(Py_None);
    /* `leave` may run Python code, which must not see an exception. */
    PyObject *type, *value, *traceback;
    PyErr_Fetch(&type, &value, &traceback);
    if (!leave(self))
        Py_CLEAR(result);
    if (type)
        PyErr_Restore(type, value, traceback);
    return result;
}

/* The arguments are wait_s and poll_s. */
static PyObject *stream_receive_frame(Stream *self, PyObject *const *args, Py_ssize_t count) {
    Transfer transfer = {0};
    if (count != 2)
        return PyErr_Format(PyExc_TypeError, "expected 2 arguments");
    if (!to_seconds(args[0], &transfer.wait_s) || !to_seconds(args[1], &transfer.poll_s) ||
        !enter(self))
        return NULL;
    self->poll_outcome = NOT_POLLED;
    bool has_frame = inbox_has_frame(&self->inbox);
    if (!has_frame) {
        Py_BEGIN_ALLOW_THREADS
        transfer.deadline = now_s() + transfer.wait_s;
        has_frame = await_frame(self, &transfer);
        Py_END_ALLOW_THREADS
    }
    return finish_with_frame(self, &transfer, has_frame);
}

static bool send_bytes(Stream *self, Transfer *transfer, void *data, size_t size) {
    struct iovec vector = {data, size};
    Buffers piece = {.next = &vector, .end = &vector + 1, .left = size};
    return send_all(self, transfer, &piece, NULL);
}

/* With checksums, the frame goes first so that the node reserves memory while they are computed. */
static bool send_request(Stream *self, Transfer *transfer) {
    Buffers *pieces = &transfer->buffers;
    if (!transfer->sums)
        return send_all(self, transfer, pieces, NULL);
    struct iovec frame = *pieces->next;
    buffers_advance(pieces, frame.iov_len, NULL);
    if (!send_bytes(self, transfer, frame.iov_base, frame.iov_len))
        return false;
    transfer->flag = true; /* the payload's last packet waits for the trailer */
    if (!send_all(self, transfer, pieces, transfer->sums))
        return false;
    transfer->flag = false;
    struct iovec trailer = sums_finished(transfer->sums);
    return send_bytes(self, transfer, trailer.iov_base, trailer.iov_len);
}

/* The arguments are pieces, sums, wait_s and poll_s. */
static PyObject *stream_request(Stream *self, PyObject *const *args, Py_ssize_t count) {
    Transfer transfer = {0};
    if (count != 4)
        return PyErr_Format(PyExc_TypeError, "expected 4 arguments");
    if (!to_seconds(args[2], &transfer.wait_s) || !to_seconds(args[3], &transfer.poll_s) ||
        !buffers_open_sequence(&transfer.buffers, args[0], false))
        return NULL;
    PyObject *result = NULL;
    if (!transfer.buffers.left) {
        PyErr_SetString(PyExc_ValueError, "no bytes to transfer");
    } else if (sums_acquire(args[1], &transfer.sums) && enter(self)) {
        bool has_frame = false;
        self->poll_outcome = NOT_POLLED;
        Py_BEGIN_ALLOW_THREADS
        transfer.deadline = now_s() + transfer.wait_s;
        /* The response cannot be there yet, so wait before the first read. */
        if (send_request(self, &transfer) &&
            (stream_is_pending(self) || wait_readable(self, &transfer)))
            has_frame = await_frame(self, &transfer);
        Py_END_ALLOW_THREADS
        if (transfer.error == EAGAIN)
            transfer.error = 0;
        PyObject *frame = finish_with_frame(self, &transfer, has_frame);
        result = frame ? Py_BuildValue("nN", (Py_ssize_t)transfer.done, frame) : NULL;
    }
    sums_release(transfer.sums);
    buffers_close(&transfer.buffers);
    return result;
}

static PyObject *stream_handshake(Stream *self, PyObject *unused) {
    if (!enter(self))
        return NULL;
    short events = 0;
    int error = 0;
    Py_BEGIN_ALLOW_THREADS
    if (self->tls && tls_handshake(self->tls, &events) < 0)
        error = errno;
    Py_END_ALLOW_THREADS
    if (!leave(self))
        return NULL;
    if (error && error != EAGAIN)
        return raise_errno(self, error);
    return PyLong_FromLong(error ? events : 0);
}

static PyObject *stream_pending(Stream *self, PyObject *unused) {
    return PyBool_FromLong(!self->busy && (self->receive_errno || stream_is_pending(self)));
}

static PyObject *stream_new(PyTypeObject *type, PyObject *args, PyObject *kwargs) {
    static char *names[] = {"sock", "context", "server_name", NULL};
    PyObject *socket, *context = Py_None;
    const char *server_name = NULL;
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "O|Oz", names, &socket, &context, &server_name))
        return NULL;
    if (context != Py_None && !Py_IS_TYPE(context, &TlsContextType))
        return PyErr_Format(PyExc_TypeError, "expected TlsContext or None");
    PyObject *none = PyObject_CallMethod(socket, "setblocking", "O", Py_False);
    Stream *self = none ? (Stream *)type->tp_alloc(type, 0) : NULL;
    Py_XDECREF(none);
    if (!self)
        return NULL;
    self->socket = Py_NewRef(socket);
    if ((self->fd = PyObject_AsFileDescriptor(socket)) < 0 ||
        (context != Py_None && !(self->tls = tls_new(context, self->fd, server_name))))
        Py_CLEAR(self);
    return (PyObject *)self;
}

/* The socket of a busy stream does not count as garbage, because its finalizer would close the
 * descriptor under an I/O thread. */
static int stream_traverse(Stream *self, visitproc visit, void *arg) {
    if (!self->busy)
        Py_VISIT(self->socket);
    return 0;
}

static void stream_dealloc(Stream *self) {
    PyObject_GC_UnTrack(self);
    tls_free(self->tls);
    free(self->inbox.data);
    Py_XDECREF(self->socket);
    Py_TYPE(self)->tp_free(self);
}

static PyObject *stream_socket(Stream *self, void *closure) { return Py_NewRef(self->socket); }

static PyObject *stream_poll_outcome(Stream *self, void *closure) {
    return PyLong_FromLong(self->poll_outcome);
}

static PyObject *stream_buffered_bytes(Stream *self, void *closure) {
    return PyLong_FromSize_t(self->busy ? 0 : self->inbox.end - self->inbox.begin);
}

PyTypeObject StreamType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "kvorum.native._native.Stream",
    .tp_basicsize = sizeof(Stream),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = stream_new,
    .tp_dealloc = (destructor)stream_dealloc,
    .tp_traverse = (traverseproc)stream_traverse,
    .tp_methods = (PyMethodDef[]){
        {"handshake", METHOD(stream_handshake), METH_NOARGS, NULL},
        {"send", METHOD(stream_send), METH_FASTCALL, NULL},
        {"receive", METHOD(stream_receive), METH_FASTCALL, NULL},
        {"receive_frame", METHOD(stream_receive_frame), METH_FASTCALL, NULL},
        {"request", METHOD(stream_request), METH_FASTCALL, NULL},
        {"pending", METHOD(stream_pending), METH_NOARGS, NULL},
        {"close", METHOD(stream_close), METH_NOARGS, NULL},
        {0},
    },
    .tp_getset = (PyGetSetDef[]){
        {"socket", (getter)stream_socket, NULL, NULL, NULL},
        {"buffered_bytes", (getter)stream_buffered_bytes, NULL, NULL, NULL},
        {"poll_outcome", (getter)stream_poll_outcome, NULL, NULL, NULL},
        {0},
    },
};
