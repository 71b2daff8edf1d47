/* `Stream`: scatter/gather I/O on a socket, plain or TLS, without the GIL.
 * `kvorum.v1.bulk.stream` documents the methods and has their Python equivalent.
 */
#include "native.h"

#include <math.h>
#include <poll.h>
#include <sys/socket.h>
#include <time.h>

#ifdef __linux__
#include <sys/sendfile.h>
#else /* only nodes send files, and they run on Linux */
#define sendfile(socket, file, offset, size) (errno = ENOSYS, -1)
#endif
#ifndef MSG_MORE
#define MSG_MORE 0
#endif
#ifndef MSG_NOSIGNAL
#define MSG_NOSIGNAL 0
#endif

#define VECTORS_MAX 1024
/* Bytes per system call when they are checksummed, so that they are still in the CPU cache. Sends
 * of a quarter of this were a third slower. */
#define SUMMED_BYTES (1 << 20)
#define WAIT_S_MAX 3600.0
/* A longer gap between two checks of a busy poll means that the thread was preempted. */
#define PREEMPTED_S 100e-6

/* The values of `kvorum.core.pacing.busy_poll.PollOutcome`. */
enum { NOT_POLLED, ARRIVED, EXPIRED, PREEMPTED };

typedef struct {
    PyObject_HEAD
    PyObject *socket;
    int fd; /* -1 once closed */
    Tls *tls;
    int receive_errno; /* an error that is raised once the bytes before it are returned */
    int poll_outcome;
    bool busy;
    bool closing; /* `close` was called while another thread was busy */
} Stream;

/* One call of `send` or `receive`. */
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

/* Makes one system call for the front of a transfer's buffers. */
static ssize_t move_plain(int fd, Transfer *transfer, bool sending, bool *drained) {
    Buffers *buffers = &transfer->buffers;
    size_t limit = transfer->sums ? SUMMED_BYTES : buffers->left, count = 0, size = 0;
    while (size < limit && count < VECTORS_MAX && buffers->next + count < buffers->end)
        size += buffers->next[count++].iov_len;
    size_t excess = size > limit ? size - limit : 0;
    buffers->next[count - 1].iov_len -= excess;
    struct msghdr message = {.msg_iov = buffers->next, .msg_iovlen = count};
    ssize_t moved = sending ? socket_send(fd, buffers->next, count, transfer->flag)
                            : recvmsg(fd, &message, 0);
    buffers->next[count - 1].iov_len += excess;
    *drained = (size_t)moved < size - excess;
    return moved;
}

/* Records moved bytes, and returns whether the transfer has ended. */
static bool advance(Transfer *transfer, size_t moved) {
    buffers_advance(&transfer->buffers, moved, transfer->sums);
    transfer->done += moved;
    return !transfer->buffers.left || (transfer->wait_s > 0 && now_s() >= transfer->deadline);
}

static void send_all(Stream *self, Transfer *transfer) {
    Buffers *pieces = &transfer->buffers;
    for (;;) {
        bool full = false;
        ssize_t sent = self->tls ? tls_send(self->tls, pieces)
                                 : move_plain(self->fd, transfer, true, &full);
        if (sent >= 0) {
            if (advance(transfer, (size_t)sent))
                return;
        } else if (errno != EAGAIN && errno != EINTR) {
            transfer->error = errno;
            return;
        }
        if ((sent < 0 || full) && !wait_ready(self->fd, POLLOUT, transfer->deadline)) {
            transfer->error = transfer->done ? 0 : EAGAIN;
            return;
        }
    }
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
        bool drained = true;
        ssize_t got =
            self->tls ? tls_receive(self->tls, views->next->iov_base, views->next->iov_len, &drained)
                      : move_plain(self->fd, transfer, false, &drained);
        if (!got)
            return;
        if (got > 0) {
            if (advance(transfer, (size_t)got))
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

static PyObject *raise_errno(Stream *self, int number) {
    const char *text = self->tls && number == EPROTO ? tls_error(self->tls) : strerror(number);
    PyObject *args = Py_BuildValue("is", number, text);
    if (args)
        PyErr_SetObject(PyExc_OSError, args);
    Py_XDECREF(args);
    return NULL;
}

static PyObject *stream_close(Stream *self, PyObject *unused) {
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
    if (self->tls)
        tls_trim(self->tls);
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
            send_all(self, &transfer);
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

static PyObject *stream_send_file(Stream *self, PyObject *args) {
    int file, error = 0;
    long long start, size;
    double wait_s;
    if (!PyArg_ParseTuple(args, "iLLd", &file, &start, &size, &wait_s))
        return NULL;
    if (self->tls || size <= 0)
        return PyErr_Format(PyExc_ValueError, "expected a plain socket and at least one byte");
    if (!enter(self))
        return NULL;
    off_t offset = (off_t)start;
    Py_BEGIN_ALLOW_THREADS
    double deadline = now_s() + fmin(wait_s, WAIT_S_MAX);
    do {
        ssize_t sent = sendfile(self->fd, file, &offset, (size_t)(size - (offset - start)));
        if (!sent || (sent < 0 && errno != EAGAIN && errno != EINTR))
            error = sent ? errno : EIO;
    } while (!error && offset - start < size && wait_ready(self->fd, POLLOUT, deadline));
    Py_END_ALLOW_THREADS
    if (!leave(self))
        return NULL;
    if (error || offset == start)
        return raise_errno(self, error ? error : EAGAIN);
    return PyLong_FromLongLong(offset - start);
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
    return PyBool_FromLong(!self->busy &&
                           (self->receive_errno || (self->tls && tls_pending(self->tls))));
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

static void stream_dealloc(Stream *self) {
    tls_free(self->tls);
    Py_XDECREF(self->socket);
    Py_TYPE(self)->tp_free(self);
}

static PyObject *stream_socket(Stream *self, void *closure) { return Py_NewRef(self->socket); }

static PyObject *stream_poll_outcome(Stream *self, void *closure) {
    return PyLong_FromLong(self->poll_outcome);
}

PyTypeObject StreamType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "kvorum.native._native.Stream",
    .tp_basicsize = sizeof(Stream),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = stream_new,
    .tp_dealloc = (destructor)stream_dealloc,
    .tp_methods = (PyMethodDef[]){
        {"handshake", METHOD(stream_handshake), METH_NOARGS, NULL},
        {"send", METHOD(stream_send), METH_FASTCALL, NULL},
        {"send_file", METHOD(stream_send_file), METH_VARARGS, NULL},
        {"receive", METHOD(stream_receive), METH_FASTCALL, NULL},
        {"pending", METHOD(stream_pending), METH_NOARGS, NULL},
        {"close", METHOD(stream_close), METH_NOARGS, NULL},
        {0},
    },
    .tp_getset = (PyGetSetDef[]){
        {"socket", (getter)stream_socket, NULL, NULL, NULL},
        {"poll_outcome", (getter)stream_poll_outcome, NULL, NULL, NULL},
        {0},
    },
};
