/* `Channel`: the send queue and the receive state of one of a node's connections. */
#ifdef __linux__
#include "reactor.h"

#include <poll.h>
#include <sys/ioctl.h>
#include <sys/sendfile.h>
#include <sys/socket.h>

/* The limits of `kvorum.node.bulk.connections.reactor`. */
#define STEP_BYTES (1 << 20)
#define FRAMES_PER_POLL 64
#define UNSENT_HEAD_BYTES_MAX (1 << 20)
#define DISCARD_BYTES (64 << 10)
/* The head of a larger frame gets its own packet, so the peer parses it while the payload is sent. */
#define EARLY_HEAD_BYTES_MIN (256 << 10)

/* Returns whether a transfer moved bytes or can continue, and records an error that ends it. */
static bool succeeded(Channel *self, ssize_t moved) {
    if (moved < 0 && errno != EAGAIN && errno != EINTR)
        self->error_number = errno;
    return moved >= 0;
}

/* Sending. */

static ssize_t send_with_files(Channel *self, Frame *frame) {
    union {
        struct cmsghdr header;
        char bytes[CMSG_SPACE(sizeof frame->files)];
    } control = {0};
    size_t size = frame->file_count * sizeof(int);
    struct msghdr message = {
        .msg_iov = frame->unsent.next,
        .msg_iovlen = 1,
        .msg_control = &control,
        .msg_controllen = CMSG_SPACE(size),
    };
    control.header.cmsg_len = CMSG_LEN(size);
    control.header.cmsg_level = SOL_SOCKET;
    control.header.cmsg_type = SCM_RIGHTS;
    memcpy(CMSG_DATA(&control.header), frame->files, size);
    return sendmsg(self->stream->fd, &message, MSG_NOSIGNAL);
}

static ssize_t send_range(Channel *self, const struct iovec *range, bool *is_full) {
    const Reactor *reactor = self->reactor;
    off_t offset = reactor->arena_offset + ((char *)range->iov_base - (char *)reactor->arena.buf);
    size_t size = min_size(range->iov_len, STEP_BYTES);
    ssize_t sent = sendfile(self->stream->fd, reactor->arena_file, &offset, size);
    *is_full = (size_t)sent < size;
    return sent ? sent : (errno = EIO, -1);
}

static ssize_t send_front(Channel *self, Frame *frame, bool *is_full) {
    Buffers *unsent = &frame->unsent;
    bool is_head = unsent->next == frame->vectors;
    bool has_files = frame->file_count && is_head && unsent->next->iov_base == frame->head.buf;
    if (!has_files && self->copies)
        return stream_write(self->stream, unsent, STEP_BYTES, NULL, false, is_full);
    if (!has_files && is_head) {
        size_t size = unsent->next->iov_len;
        bool more = size < unsent->left && unsent->left < EARLY_HEAD_BYTES_MIN;
        return stream_write(self->stream, unsent, size, NULL, more, is_full);
    }
    ssize_t sent = has_files ? send_with_files(self, frame) : send_range(self, unsent->next, is_full);
    if (sent > 0)
        buffers_advance(unsent, (size_t)sent, NULL);
    return sent;
}

/* Returns whether it stopped only because the step is over. */
static bool send_some(Channel *self) {
    for (size_t done = 0; self->sending;) {
        if (done >= STEP_BYTES)
            return true;
        Frame *frame = self->sending;
        bool is_full = false;
        ssize_t sent = send_front(self, frame, &is_full);
        if (!succeeded(self, sent))
            return false;
        done += (size_t)sent;
        self->sent_bytes += (size_t)sent;
        self->unsent_bytes -= (size_t)sent;
        if (!frame->unsent.left) {
            self->sending = frame->next;
            self->unsent_head_bytes -= (size_t)frame->head.len;
            self->has_progress = true;
            if (self->is_finishing && !self->sending)
                shutdown(self->stream->fd, SHUT_WR);
        }
        if (is_full)
            return false;
    }
    return false;
}

/* Receiving. */

size_t channel_receive_bytes(const Channel *self) {
    return self->has_targets ? self->targets.left : self->discard_bytes;
}

static bool accepts_frames(const Channel *self) {
    return !self->payload_bytes && self->unsent_head_bytes <= UNSENT_HEAD_BYTES_MAX;
}

static bool wants_input(const Channel *self) {
    if (accepts_frames(self))
        return !inbox_has_frame(&self->stream->inbox);
    return channel_receive_bytes(self);
}

static ssize_t receive_payload(Channel *self, bool *is_drained) {
    ssize_t got;
    if (self->has_targets) {
        got = stream_read(self->stream, &self->targets, STEP_BYTES, self->sums, is_drained);
    } else {
        char scratch[DISCARD_BYTES];
        struct iovec vector = {scratch, min_size(sizeof scratch, self->discard_bytes)};
        Buffers views = {.next = &vector, .end = &vector + 1, .left = vector.iov_len};
        got = stream_read(self->stream, &views, STEP_BYTES, NULL, is_drained);
        self->discard_bytes -= got > 0 ? (size_t)got : 0;
    }
    if (got > 0) {
        self->payload_bytes -= (size_t)got;
        self->has_progress |= !channel_receive_bytes(self);
    }
    return got;
}

static void update_is_within_frame(Channel *self) {
    const Inbox *inbox = &self->stream->inbox;
    self->is_within_frame = self->payload_bytes || inbox->begin < inbox->end;
}

/* Reads payload, or else a frame. Returns whether it stopped only because the step is over. */
static bool receive_some(Channel *self) {
    const Inbox *inbox = &self->stream->inbox;
    bool is_payload = self->payload_bytes, is_drained = false;
    size_t done = 0;
    while (!is_drained && done < STEP_BYTES &&
           (is_payload ? channel_receive_bytes(self) : wants_input(self))) {
        bool is_counted = is_payload && inbox->begin < inbox->end;
        ssize_t got = is_payload ? receive_payload(self, &is_drained)
                                 : inbox_fill(self->stream, &is_drained);
        if (!got)
            self->error_number = END_ERRNO;
        if (!got || !succeeded(self, got))
            break;
        done += (size_t)got;
        self->received_bytes += is_counted ? 0 : (size_t)got;
    }
    update_is_within_frame(self);
    return done >= STEP_BYTES && !is_drained;
}

static bool continue_handshake(Channel *self) {
    short events = 0;
    if (tls_handshake(self->stream->tls, &events) < 0) {
        succeeded(self, -1);
        self->handshake_events = events == POLLOUT ? EPOLLOUT : EPOLLIN;
        return false;
    }
    self->handshake_events = 0;
    return true;
}

bool channel_step(Channel *self, bool may_read) {
    if (self->error_number || (self->handshake_events && !continue_handshake(self)))
        return false;
    bool can_continue = send_some(self);
    if (!self->error_number && (may_read || channel_is_pending(self)))
        can_continue |= receive_some(self);
    return can_continue;
}

uint32_t channel_interest(const Channel *self) {
    if (self->handshake_events)
        return self->handshake_events;
    return (wants_input(self) ? EPOLLIN : 0) | (self->sending ? EPOLLOUT : 0);
}

static bool has_frame(const Channel *self) {
    return accepts_frames(self) && inbox_has_frame(&self->stream->inbox);
}

bool channel_has_news(const Channel *self) {
    return self->has_progress || self->error_number || has_frame(self);
}

bool channel_is_pending(const Channel *self) {
    const Stream *stream = self->stream;
    if (self->handshake_events || !wants_input(self))
        return false;
    return self->payload_bytes ? stream_is_pending(stream) : stream->tls && tls_pending(stream->tls);
}

/* The rest runs on the event loop, with the GIL. */

static void free_frame(Frame *frame) {
    while (frame->file_count)
        close(frame->files[--frame->file_count]);
    PyBuffer_Release(&frame->head);
    PyMem_Free(frame);
}

static void release_targets(Channel *self) {
    if (self->has_targets) {
        self->has_targets = false;
        sums_release(self->sums);
        Py_CLEAR(self->sums);
        buffers_close(&self->targets);
    }
}

/* Releases the Python objects of the transfers that have ended. */
static void collect(Channel *self) {
    while (self->first != self->sending) {
        Frame *frame = self->first;
        self->first = frame->next;
        free_frame(frame);
    }
    if (!channel_receive_bytes(self)) {
        release_targets(self);
        self->is_receiving = false;
    }
    stream_trim(self->stream);
}

/* Takes over the reference to `frame`, which may be NULL after a failure. */
static bool append_event(Channel *self, PyObject *events, PyObject *frame) {
    PyObject *event = frame ? PyTuple_Pack(2, self->owner, frame) : NULL;
    bool ok = event && !PyList_Append(events, event);
    Py_XDECREF(event);
    Py_XDECREF(frame);
    return ok;
}

bool channel_report(Channel *self, PyObject *events) {
    if (self->error_number && !(self->error = stream_error(self->stream, self->error_number)))
        return false;
    bool ok = !(self->has_progress || self->error) || append_event(self, events, Py_NewRef(Py_None));
    self->has_progress = false;
    collect(self);
    for (int count = 0; ok && !self->error && count < FRAMES_PER_POLL && has_frame(self); count++)
        ok = append_event(self, events, inbox_take_frame(&self->stream->inbox, &self->payload_bytes));
    inbox_trim(&self->stream->inbox);
    update_is_within_frame(self);
    return ok;
}

static bool enter(Channel *self) {
    if (!self->owner) {
        PyErr_SetString(PyExc_ValueError, "the channel is closed");
        return false;
    }
    if (!reactor_enter(self->reactor))
        return false;
    reactor_reclaim(self);
    return true;
}

/* Ends a method. Unless a thread takes over, `transfer` runs at once, and the caller sees how far it
 * got, so that needs no event. */
static void leave(Channel *self, bool (*transfer)(Channel *), size_t size) {
    bool should_offload = reactor_should_offload(self);
    if (transfer && !should_offload && !self->error_number && !self->handshake_events) {
        bool had_progress = self->has_progress;
        PyThreadState *thread = size < GIL_FREE_BYTES_MIN ? NULL : PyEval_SaveThread();
        transfer(self);
        if (thread)
            PyEval_RestoreThread(thread);
        self->has_progress = had_progress;
        collect(self);
    }
    reactor_schedule(self, should_offload);
    self->reactor->is_in_call = false;
}

/* Appends an (offset, size) range of the arena, merging it with an adjacent one. */
static bool add_range(Frame *frame, const Py_buffer *arena, PyObject *range) {
    if (!PyTuple_Check(range) || PyTuple_GET_SIZE(range) != 2) {
        PyErr_SetString(PyExc_TypeError, "expected (offset, size)");
        return false;
    }
    size_t offset = PyLong_AsSize_t(PyTuple_GET_ITEM(range, 0));
    size_t size = PyErr_Occurred() ? 0 : PyLong_AsSize_t(PyTuple_GET_ITEM(range, 1));
    if (PyErr_Occurred())
        return false;
    if (offset > (size_t)arena->len || size > (size_t)arena->len - offset) {
        PyErr_SetString(PyExc_ValueError, "range exceeds the arena");
        return false;
    }
    char *start = (char *)arena->buf + offset;
    struct iovec *last = frame->unsent.end - 1;
    if (last > frame->vectors && (char *)last->iov_base + last->iov_len == start)
        last->iov_len += size;
    else if (size)
        *frame->unsent.end++ = (struct iovec){start, size};
    frame->unsent.left += size;
    return true;
}

/* The frame owns the descriptors only if this succeeds. */
static bool add_files(Frame *frame, PyObject *files) {
    if (!PyTuple_Check(files) || PyTuple_GET_SIZE(files) > FILES_MAX) {
        PyErr_Format(PyExc_TypeError, "expected a tuple of up to %d descriptors", FILES_MAX);
        return false;
    }
    for (Py_ssize_t at = 0; at < PyTuple_GET_SIZE(files); at++)
        if ((frame->files[at] = PyObject_AsFileDescriptor(PyTuple_GET_ITEM(files, at))) < 0)
            return false;
    frame->file_count = (size_t)PyTuple_GET_SIZE(files);
    return true;
}

/* The arguments are head, and optionally ranges and files. */
static Frame *new_frame(Channel *self, PyObject *const *args, Py_ssize_t count) {
    PyObject *ranges = count > 1 ? PySequence_Tuple(args[1]) : PyTuple_New(0);
    if (!ranges)
        return NULL;
    size_t vectors = 1 + (size_t)PyTuple_GET_SIZE(ranges);
    Frame *frame = PyMem_Calloc(1, sizeof *frame + vectors * sizeof(struct iovec));
    bool ok = frame && !PyObject_GetBuffer(args[0], &frame->head, PyBUF_SIMPLE);
    if (!frame)
        PyErr_NoMemory();
    if (ok && !(ok = frame->head.len))
        PyErr_SetString(PyExc_ValueError, "a frame needs a head");
    if (ok) {
        frame->vectors[0] = (struct iovec){frame->head.buf, (size_t)frame->head.len};
        frame->unsent.next = frame->vectors;
        frame->unsent.end = frame->vectors + 1;
        frame->unsent.left = (size_t)frame->head.len;
    }
    for (Py_ssize_t at = 0; ok && at < PyTuple_GET_SIZE(ranges); at++)
        ok = add_range(frame, &self->reactor->arena, PyTuple_GET_ITEM(ranges, at));
    ok = ok && (count < 3 || add_files(frame, args[2]));
    Py_DECREF(ranges);
    if (!ok && frame)
        free_frame(frame);
    return ok ? frame : NULL;
}

static PyObject *add_frame(Channel *self, PyObject *const *args, Py_ssize_t count, bool has_more) {
    if (count < 1 || count > 3)
        return PyErr_Format(PyExc_TypeError, "expected 1 to 3 arguments");
    if (!enter(self))
        return NULL;
    Frame *frame = new_frame(self, args, count);
    if (!frame) {
        leave(self, NULL, 0);
        return NULL;
    }
    *(self->first ? &self->last->next : &self->first) = frame;
    self->last = frame;
    self->queued_bytes += frame->unsent.left;
    self->unsent_bytes += frame->unsent.left;
    self->unsent_head_bytes += (size_t)frame->head.len;
    bool is_next = !self->sending;
    if (is_next)
        self->sending = frame;
    if (has_more) { /* the next call would have to wait for a thread that took over */
        reactor_schedule(self, false);
        self->reactor->is_in_call = false;
    } else {
        leave(self, is_next ? send_some : NULL, frame->unsent.left);
    }
    return PyLong_FromUnsignedLongLong(self->queued_bytes);
}

static PyObject *channel_send(Channel *self, PyObject *const *args, Py_ssize_t count) {
    return add_frame(self, args, count, false);
}

static PyObject *channel_queue(Channel *self, PyObject *const *args, Py_ssize_t count) {
    return add_frame(self, args, count, true);
}

static bool set_targets(Channel *self, PyObject *views, PyObject *sums) {
    if (channel_receive_bytes(self)) {
        PyErr_SetString(PyExc_ValueError, "a receive is in progress");
        return false;
    }
    release_targets(self);
    if (!buffers_open_sequence(&self->targets, views, true))
        return false;
    bool fits = self->targets.left <= self->payload_bytes;
    if (!fits)
        PyErr_SetString(PyExc_ValueError, "more bytes than the payload has");
    if (!fits || !sums_acquire(sums, &self->sums)) {
        buffers_close(&self->targets);
        return false;
    }
    Py_XINCREF(self->sums);
    return self->has_targets = true;
}

/* Drops the rest of the receive in progress, and then `size` bytes more. */
static bool add_discard(Channel *self, uint64_t size) {
    uint64_t current = channel_receive_bytes(self);
    if (size > self->payload_bytes - current) {
        PyErr_SetString(PyExc_ValueError, "more bytes than the payload has");
        return false;
    }
    release_targets(self);
    self->discard_bytes = current + size;
    return true;
}

static PyObject *start_receive(Channel *self, bool ok) {
    size_t size = channel_receive_bytes(self);
    if (ok)
        self->is_receiving = size;
    leave(self, ok && size ? receive_some : NULL, size);
    return ok ? PyBool_FromLong(!self->is_receiving) : NULL;
}

static PyObject *channel_receive(Channel *self, PyObject *const *args, Py_ssize_t count) {
    if (count != 2)
        return PyErr_Format(PyExc_TypeError, "expected 2 arguments");
    return enter(self) ? start_receive(self, set_targets(self, args[0], args[1])) : NULL;
}

static PyObject *channel_discard(Channel *self, PyObject *number) {
    uint64_t size = PyLong_AsUnsignedLongLong(number);
    return !PyErr_Occurred() && enter(self) ? start_receive(self, add_discard(self, size)) : NULL;
}

static PyObject *channel_finish(Channel *self, PyObject *unused) {
    if (!enter(self))
        return NULL;
    release_targets(self);
    self->payload_bytes = self->discard_bytes = UINT64_MAX;
    self->is_finishing = true;
    if (!self->sending)
        shutdown(self->stream->fd, SHUT_WR);
    leave(self, NULL, 0);
    Py_RETURN_NONE;
}

static PyObject *channel_delivered_bytes(Channel *self, PyObject *unused) {
    uint64_t sent = self->sent_bytes; /* first, because a thread may send more meanwhile */
    int in_flight = 0;
    if (!self->copies && ioctl(self->stream->fd, TIOCOUTQ, &in_flight) < 0)
        return PyErr_SetFromErrno(PyExc_OSError);
    return PyLong_FromLongLong((long long)sent - in_flight);
}

bool channel_close(Channel *self) {
    reactor_reclaim(self);
    reactor_remove(self);
    self->sending = NULL;
    release_targets(self);
    self->discard_bytes = 0;
    collect(self);
    self->stream->busy = false;
    PyObject *closed = stream_close(self->stream, NULL);
    Py_XDECREF(closed);
    Py_CLEAR(self->owner);
    Py_DECREF(self); /* the reactor's reference */
    return closed;
}

static PyObject *channel_close_method(Channel *self, PyObject *unused) {
    if (!self->owner)
        Py_RETURN_NONE;
    if (!reactor_enter(self->reactor))
        return NULL;
    bool ok = channel_close(self);
    self->reactor->is_in_call = false;
    return ok ? Py_NewRef(Py_None) : NULL;
}

Channel *channel_new(Reactor *reactor, Stream *stream, PyObject *owner, bool copies) {
    Channel *self = (Channel *)ChannelType.tp_alloc(&ChannelType, 0);
    if (self) {
        self->reactor = (Reactor *)Py_NewRef(reactor);
        self->stream = (Stream *)Py_NewRef(stream);
        self->owner = Py_NewRef(owner);
        self->copies = copies || stream->tls;
        self->handshake_events = stream->tls ? EPOLLIN : 0;
        stream->busy = true;
    }
    return self;
}

/* An I/O thread may be at work, but it changes none of these references. */
static int channel_traverse(Channel *self, visitproc visit, void *arg) {
    Py_VISIT(self->reactor);
    Py_VISIT(self->stream);
    Py_VISIT(self->owner);
    Py_VISIT(self->error);
    for (const Frame *frame = self->first; frame; frame = frame->next)
        Py_VISIT(frame->head.obj);
    if (self->has_targets) {
        Py_VISIT(self->sums);
        for (Py_ssize_t at = 0; at < self->targets.held; at++)
            Py_VISIT(self->targets.views[at].obj);
    }
    return 0;
}

/* An open channel is garbage only with its reactor, whose finalizer has then closed it. */
static int channel_clear(Channel *self) {
    Py_CLEAR(self->error);
    return 0;
}

static void channel_dealloc(Channel *self) {
    PyObject_GC_UnTrack(self);
    Py_XDECREF(self->error);
    Py_DECREF(self->stream);
    Py_DECREF(self->reactor);
    Py_TYPE(self)->tp_free(self);
}

#define GETTER(name, value)                                                                        \
    static PyObject *get_##name(Channel *self, void *closure) { return value; }
GETTER(sent_bytes, PyLong_FromUnsignedLongLong(self->sent_bytes))
GETTER(received_bytes, PyLong_FromUnsignedLongLong(self->received_bytes))
GETTER(is_sending, PyBool_FromLong(self->sent_bytes < self->queued_bytes))
GETTER(is_receiving, PyBool_FromLong(self->is_receiving))
GETTER(is_within_frame, PyBool_FromLong(self->is_within_frame))
GETTER(error, Py_NewRef(self->error ? self->error : Py_None))
#define PROPERTY(name) {#name, (getter)get_##name, NULL, NULL, NULL}

PyTypeObject ChannelType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "kvorum.native._native.Channel",
    .tp_basicsize = sizeof(Channel),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_dealloc = (destructor)channel_dealloc,
    .tp_traverse = (traverseproc)channel_traverse,
    .tp_clear = (inquiry)channel_clear,
    .tp_methods = (PyMethodDef[]){
        {"send", METHOD(channel_send), METH_FASTCALL, NULL},
        {"queue", METHOD(channel_queue), METH_FASTCALL, NULL},
        {"receive", METHOD(channel_receive), METH_FASTCALL, NULL},
        {"discard", METHOD(channel_discard), METH_O, NULL},
        {"finish", METHOD(channel_finish), METH_NOARGS, NULL},
        {"delivered_bytes", METHOD(channel_delivered_bytes), METH_NOARGS, NULL},
        {"close", METHOD(channel_close_method), METH_NOARGS, NULL},
        {0},
    },
    .tp_getset = (PyGetSetDef[]){
        PROPERTY(sent_bytes), PROPERTY(received_bytes), PROPERTY(is_sending),
        PROPERTY(is_receiving), PROPERTY(is_within_frame), PROPERTY(error), {0},
    },
};
#endif
