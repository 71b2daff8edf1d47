/* `Reactor`: waits for the sockets of all channels, on the event loop and in I/O threads.
 *
 * The threads never take the GIL and never wait for one socket: they share an epoll instance, so a
 * slow client occupies none of them.
 */
#ifdef __linux__
#include "reactor.h"

#include <sched.h>
#include <signal.h>
#include <sys/eventfd.h>
#include <time.h>

#define EVENTS_MAX 64
/* Two thread wake-ups cost about as much as transferring a quarter of this. It also exceeds what a
 * stream can have buffered, so a parked receive is certain to get a socket event. */
#define OFFLOAD_BYTES_MIN (512 << 10)
/* Below this, a connection that has the event loop to itself is faster there. */
#define ALONE_BYTES_MAX (2 << 20)
/* A thread moves on to another channel after this many steps. */
#define THREAD_STEPS_MAX 8
#define THREAD_STACK_BYTES (1 << 20)

static void signal_event(int event) { eventfd_write(event, 1); }

/* The caller holds the lock. */
static void mark_ready(Channel *channel) {
    Reactor *self = channel->reactor;
    if (channel->is_ready)
        return;
    if (!self->ready)
        signal_event(self->ready_event);
    channel->is_ready = true;
    channel->next_ready = self->ready;
    self->ready = channel;
}

/* The caller holds the lock. */
static void return_to_loop(Channel *channel) {
    channel->place = ON_LOOP;
    channel->reactor->offloaded--;
}

/* The caller holds the lock, so the descriptor cannot be closed and reused meanwhile. */
static void park(Channel *channel) {
    int epoll = channel->reactor->thread_epoll, fd = channel->stream->fd;
    struct epoll_event event = {channel_interest(channel) | EPOLLONESHOT, {.fd = fd}};
    channel->place = PARKED;
    if (epoll_ctl(epoll, EPOLL_CTL_MOD, fd, &event) && epoll_ctl(epoll, EPOLL_CTL_ADD, fd, &event)) {
        channel->error_number = errno;
        return_to_loop(channel);
        mark_ready(channel);
    }
}

/* I/O threads. */

static uint64_t thread_cpu_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
    return (uint64_t)now.tv_sec * 1000000000 + (uint64_t)now.tv_nsec;
}

/* Returns NULL for an event of a channel that the loop has reclaimed or closed since. */
static Channel *take_parked(Reactor *self, int fd) {
    pthread_mutex_lock(&self->lock);
    Channel *channel = self->channels[fd];
    if (channel && channel->place == PARKED)
        channel->place = ON_THREAD;
    else
        channel = NULL;
    pthread_mutex_unlock(&self->lock);
    return channel;
}

static void run_steps(Channel *channel, bool may_read) {
    for (int steps = 1;; steps++) {
        bool can_continue = channel_step(channel, may_read) && steps < THREAD_STEPS_MAX;
        if (channel->is_wanted || channel_has_news(channel) ||
            !(can_continue || channel_is_pending(channel)))
            return;
    }
}

static void *run_thread(void *argument) {
    Reactor *self = argument;
    uint64_t counted_ns = thread_cpu_ns();
    for (;;) {
        struct epoll_event event;
        if (epoll_wait(self->thread_epoll, &event, 1, -1) < 1)
            continue;
        if (event.data.fd == self->stop_event)
            return NULL;
        Channel *channel = take_parked(self, event.data.fd);
        if (!channel)
            continue;
        run_steps(channel, event.events & ~EPOLLOUT);
        pthread_mutex_lock(&self->lock);
        if (channel->is_wanted) {
            return_to_loop(channel);
            pthread_cond_signal(&self->returned);
        } else if (channel_has_news(channel)) {
            return_to_loop(channel);
            mark_ready(channel);
        } else {
            park(channel);
        }
        pthread_mutex_unlock(&self->lock);
        uint64_t now_ns = thread_cpu_ns();
        self->thread_cpu_ns += now_ns - counted_ns;
        counted_ns = now_ns;
    }
}

/* Returns an `errno`, or 0. */
static int start_threads(Reactor *self, size_t count) {
    if (!(self->threads = calloc(count + 1, sizeof *self->threads)))
        return ENOMEM;
    sigset_t all, previous;
    pthread_attr_t attributes;
    pthread_attr_init(&attributes);
    pthread_attr_setstacksize(&attributes, THREAD_STACK_BYTES);
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &previous); /* signals are for Python's threads */
    int error = 0;
    while (!error && self->thread_count < count) {
        pthread_t *thread = &self->threads[self->thread_count];
        if (!(error = pthread_create(thread, &attributes, run_thread, self))) {
            pthread_setname_np(*thread, "kvorum-io");
            self->thread_count++;
        }
    }
    pthread_sigmask(SIG_SETMASK, &previous, NULL);
    pthread_attr_destroy(&attributes);
    return error;
}

/* The event loop's side. */

bool reactor_enter(Reactor *self) {
    if (self->is_in_call)
        PyErr_SetString(PyExc_RuntimeError, "Reactor is in use");
    else if (self->loop_epoll < 0)
        PyErr_SetString(PyExc_ValueError, "the reactor is closed");
    else
        return self->is_in_call = true;
    return false;
}

void reactor_reclaim(Channel *channel) {
    Reactor *self = channel->reactor;
    pthread_mutex_lock(&self->lock);
    if (channel->place == ON_THREAD) { /* for at most one step, which does not wait */
        channel->is_wanted = true;
        while (channel->place == ON_THREAD)
            pthread_cond_wait(&self->returned, &self->lock);
        channel->is_wanted = false;
    }
    if (channel->place == PARKED)
        return_to_loop(channel);
    pthread_mutex_unlock(&self->lock);
}

/* The process may be restricted to one CPU after it has started. */
static bool has_several_cpus(void) {
    cpu_set_t cpus;
    return sched_getaffinity(0, sizeof cpus, &cpus) || CPU_COUNT(&cpus) > 1;
}

bool reactor_should_offload(Channel *channel) {
    Reactor *self = channel->reactor;
    size_t size = channel_receive_bytes(channel);
    if (size < OFFLOAD_BYTES_MIN) /* buffered input would cause no socket event */
        size = channel_is_pending(channel) ? 0 : channel->unsent_bytes;
    if (size < OFFLOAD_BYTES_MIN || !self->thread_count || channel->is_finishing)
        return false;
    bool is_alone = self->last_large == channel && !self->offloaded;
    self->last_large = channel;
    return (size > ALONE_BYTES_MAX || !is_alone) && has_several_cpus();
}

static void watch(Channel *channel, uint32_t events) {
    if (events == channel->watched)
        return;
    int fd = channel->stream->fd;
    int operation = !events ? EPOLL_CTL_DEL : channel->watched ? EPOLL_CTL_MOD : EPOLL_CTL_ADD;
    if (epoll_ctl(channel->reactor->loop_epoll, operation, fd, &(struct epoll_event){events, {.fd = fd}}))
        channel->error_number = errno;
    else
        channel->watched = events;
}

void reactor_schedule(Channel *channel, bool should_offload) {
    Reactor *self = channel->reactor;
    should_offload = should_offload && !channel_has_news(channel);
    /* Between a frame and its `receive`, input is unwanted only for a moment. So it stays watched
     * until it causes an event; see `serve`. */
    uint32_t events = channel_interest(channel) | (channel->watched & EPOLLIN);
    watch(channel, should_offload || channel->error ? 0 : events);
    if (channel->error)
        return;
    pthread_mutex_lock(&self->lock);
    if (should_offload && !channel->error_number) {
        self->offloaded++;
        self->thread_transfers++;
        park(channel);
    } else if (channel_has_news(channel) || channel_is_pending(channel)) {
        mark_ready(channel);
    }
    pthread_mutex_unlock(&self->lock);
}

void reactor_remove(Channel *channel) {
    Reactor *self = channel->reactor;
    watch(channel, 0);
    epoll_ctl(self->thread_epoll, EPOLL_CTL_DEL, channel->stream->fd, NULL);
    pthread_mutex_lock(&self->lock);
    self->channels[channel->stream->fd] = NULL;
    for (Channel **at = &self->ready; channel->is_ready && *at; at = &(*at)->next_ready) {
        if (*at == channel) {
            *at = channel->next_ready;
            break;
        }
    }
    pthread_mutex_unlock(&self->lock);
}

static bool is_on_loop(Channel *channel) {
    pthread_mutex_lock(&channel->reactor->lock);
    bool result = channel->place == ON_LOOP;
    pthread_mutex_unlock(&channel->reactor->lock);
    return result;
}

/* Whether the next step of a channel that is on the loop may take long. */
static bool has_long_step(const Channel *channel) {
    return channel->handshake_events || channel->unsent_bytes >= GIL_FREE_BYTES_MIN ||
           channel_receive_bytes(channel) >= GIL_FREE_BYTES_MIN;
}

/* Handles socket `events` of a channel, or none if it was ready. */
static bool serve(Channel *channel, uint32_t events, PyObject *results) {
    if (!is_on_loop(channel) || channel->error)
        return true;
    bool may_read = events & ~EPOLLOUT;
    if (may_read && !(channel_interest(channel) & EPOLLIN))
        watch(channel, channel_interest(channel));
    bool should_offload = reactor_should_offload(channel);
    if (!should_offload) {
        PyThreadState *thread = has_long_step(channel) ? PyEval_SaveThread() : NULL;
        channel_step(channel, may_read);
        if (thread)
            PyEval_RestoreThread(thread);
    }
    bool ok = channel_report(channel, results);
    reactor_schedule(channel, should_offload);
    return ok;
}

/* Serves the channels that are ready now. Those that become ready meanwhile wait for the next call. */
static bool serve_ready(Reactor *self, PyObject *results) {
    eventfd_t ignored;
    pthread_mutex_lock(&self->lock);
    eventfd_read(self->ready_event, &ignored);
    Channel *next = self->ready;
    self->ready = NULL;
    pthread_mutex_unlock(&self->lock);
    bool ok = true;
    while (next) {
        Channel *channel = next;
        pthread_mutex_lock(&self->lock);
        next = channel->next_ready;
        channel->is_ready = false;
        if (!ok)
            mark_ready(channel);
        pthread_mutex_unlock(&self->lock);
        ok = ok && serve(channel, 0, results);
    }
    return ok;
}

static PyObject *reactor_poll(Reactor *self, PyObject *unused) {
    if (!reactor_enter(self))
        return NULL;
    struct epoll_event events[EVENTS_MAX];
    int count = epoll_wait(self->loop_epoll, events, EVENTS_MAX, 0);
    PyObject *results = PyList_New(0);
    int long_count = 0;
    for (int at = 0; results && at < count; at++) {
        int fd = events[at].data.fd;
        Channel *channel = fd == self->ready_event ? NULL : self->channels[fd];
        if (channel && is_on_loop(channel) && has_long_step(channel))
            events[long_count++] = events[at];
        else if (!(channel ? serve(channel, events[at].events, results) : serve_ready(self, results)))
            Py_CLEAR(results);
    }
    /* Requests are answered before the long steps, whose sockets stay ready. But those wait for at
     * most one call. */
    self->has_postponed = results && long_count && PyList_GET_SIZE(results) && !self->has_postponed;
    for (int at = 0; results && !self->has_postponed && at < long_count; at++)
        if (!serve(self->channels[events[at].data.fd], events[at].events, results))
            Py_CLEAR(results);
    self->is_in_call = false;
    return results;
}

static bool make_slot(Reactor *self, size_t fd) {
    if (fd < self->channel_slots)
        return true;
    size_t slots = 2 * (fd + 1);
    pthread_mutex_lock(&self->lock);
    Channel **channels = realloc(self->channels, slots * sizeof *channels);
    if (channels) {
        memset(channels + self->channel_slots, 0, (slots - self->channel_slots) * sizeof *channels);
        self->channels = channels;
        self->channel_slots = slots;
    }
    pthread_mutex_unlock(&self->lock);
    return channels;
}

static PyObject *reactor_add(Reactor *self, PyObject *args, PyObject *kwargs) {
    static char *names[] = {"stream", "owner", "copies", NULL};
    Stream *stream;
    PyObject *owner;
    int copies;
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "O!O$p", names, &StreamType, &stream, &owner,
                                     &copies))
        return NULL;
    if (stream->busy || stream->fd < 0)
        return PyErr_Format(PyExc_ValueError, "the stream is closed or in use");
    if (!reactor_enter(self))
        return NULL;
    Channel *channel = NULL;
    if (!make_slot(self, (size_t)stream->fd)) {
        PyErr_NoMemory();
    } else if (self->channels[stream->fd]) {
        PyErr_SetString(PyExc_ValueError, "the descriptor already has a channel");
    } else if ((channel = channel_new(self, stream, owner, copies))) {
        pthread_mutex_lock(&self->lock);
        self->channels[stream->fd] = (Channel *)Py_NewRef(channel);
        pthread_mutex_unlock(&self->lock);
        reactor_schedule(channel, false);
    }
    self->is_in_call = false;
    return (PyObject *)channel;
}

static void release_resources(Reactor *self) {
    if (self->thread_count)
        signal_event(self->stop_event);
    while (self->thread_count)
        pthread_join(self->threads[--self->thread_count], NULL);
    int *fds[] = {&self->loop_epoll, &self->thread_epoll, &self->ready_event, &self->stop_event};
    for (size_t at = 0; at < sizeof fds / sizeof *fds; at++) {
        if (*fds[at] >= 0)
            close(*fds[at]);
        *fds[at] = -1;
    }
    PyBuffer_Release(&self->arena);
}

static PyObject *reactor_close(Reactor *self, PyObject *unused) {
    if (self->loop_epoll < 0)
        Py_RETURN_NONE;
    if (!reactor_enter(self))
        return NULL;
    bool ok = true;
    for (size_t fd = 0; ok && fd < self->channel_slots; fd++)
        ok = !self->channels[fd] || channel_close(self->channels[fd]);
    if (ok)
        release_resources(self);
    self->is_in_call = false;
    return ok ? Py_NewRef(Py_None) : NULL;
}

/* Creates an epoll instance that watches a new event descriptor. */
static bool open_epoll(int *epoll, int *event) {
    return (*epoll = epoll_create1(EPOLL_CLOEXEC)) >= 0 &&
           (*event = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK)) >= 0 &&
           !epoll_ctl(*epoll, EPOLL_CTL_ADD, *event, &(struct epoll_event){EPOLLIN, {.fd = *event}});
}

static PyObject *reactor_new(PyTypeObject *type, PyObject *args, PyObject *kwargs) {
    static char *names[] = {"arena", "file", "offset", "threads", NULL};
    Reactor *self = (Reactor *)type->tp_alloc(type, 0);
    if (!self)
        return NULL;
    self->loop_epoll = self->thread_epoll = self->ready_event = self->stop_event = -1;
    pthread_mutex_init(&self->lock, NULL);
    pthread_cond_init(&self->returned, NULL);
    long long offset;
    unsigned char threads;
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "y*iLb", names, &self->arena, &self->arena_file,
                                     &offset, &threads)) {
        Py_DECREF(self);
        return NULL;
    }
    self->arena_offset = (off_t)offset;
    if (!open_epoll(&self->loop_epoll, &self->ready_event) ||
        !open_epoll(&self->thread_epoll, &self->stop_event) ||
        (errno = start_threads(self, threads))) {
        PyErr_SetFromErrno(PyExc_OSError);
        Py_CLEAR(self);
    }
    return (PyObject *)self;
}

static int reactor_traverse(Reactor *self, visitproc visit, void *arg) {
    Py_VISIT(self->arena.obj);
    for (size_t fd = 0; fd < self->channel_slots; fd++)
        Py_VISIT(self->channels[fd]);
    return 0;
}

/* Closes a reactor that has become garbage, which breaks the cycles with its channels. `tp_clear`
 * would be too late: the collector may by then have freed buffers that the I/O threads use. */
static void reactor_finalize(Reactor *self) {
    PyObject *type, *value, *traceback;
    PyErr_Fetch(&type, &value, &traceback);
    self->is_in_call = true;
    for (size_t fd = 0; fd < self->channel_slots; fd++)
        if (self->channels[fd] && !channel_close(self->channels[fd]))
            PyErr_WriteUnraisable((PyObject *)self);
    release_resources(self);
    self->is_in_call = false;
    PyErr_Restore(type, value, traceback);
}

/* Every open channel refers to its reactor, so there is none left. */
static void reactor_dealloc(Reactor *self) {
    PyObject_GC_UnTrack(self);
    release_resources(self);
    free(self->threads);
    free(self->channels);
    pthread_cond_destroy(&self->returned);
    pthread_mutex_destroy(&self->lock);
    Py_TYPE(self)->tp_free(self);
}

static PyObject *reactor_fileno(Reactor *self, PyObject *unused) {
    return PyLong_FromLong(self->loop_epoll);
}

#define GETTER(name, value)                                                                        \
    static PyObject *get_##name(Reactor *self, void *closure) { return value; }
GETTER(offloaded, PyLong_FromSize_t(self->offloaded))
GETTER(thread_transfers, PyLong_FromUnsignedLongLong(self->thread_transfers))
GETTER(thread_cpu_us, PyLong_FromUnsignedLongLong(self->thread_cpu_ns / 1000))
#define PROPERTY(name) {#name, (getter)get_##name, NULL, NULL, NULL}

PyTypeObject ReactorType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "kvorum.native._native.Reactor",
    .tp_basicsize = sizeof(Reactor),
    .tp_flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_HAVE_GC,
    .tp_new = reactor_new,
    .tp_dealloc = (destructor)reactor_dealloc,
    .tp_traverse = (traverseproc)reactor_traverse,
    .tp_finalize = (destructor)reactor_finalize,
    .tp_methods = (PyMethodDef[]){
        {"add", METHOD(reactor_add), METH_VARARGS | METH_KEYWORDS, NULL},
        {"poll", METHOD(reactor_poll), METH_NOARGS, NULL},
        {"fileno", METHOD(reactor_fileno), METH_NOARGS, NULL},
        {"close", METHOD(reactor_close), METH_NOARGS, NULL},
        {0},
    },
    .tp_getset = (PyGetSetDef[]){
        PROPERTY(offloaded), PROPERTY(thread_transfers), PROPERTY(thread_cpu_us), {0},
    },
};
#endif
