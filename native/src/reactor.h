/* A node's connection layer. `kvorum.node.bulk.connections.reactor` documents it and has the Python equivalent.
 *
 * A channel is used by one thread at a time, which `place` names. So its queues need no lock:
 * the event loop takes a channel back with `reactor_reclaim` before it changes them.
 */
#ifndef KVORUM_REACTOR_H
#define KVORUM_REACTOR_H

#include "stream.h"

#include <pthread.h>
#include <stdatomic.h>
#include <sys/epoll.h>

#define FILES_MAX 4

/* A frame in the send queue. The first vector is its head, and the others are in the arena. */
typedef struct Frame {
    struct Frame *next;
    Py_buffer head;
    Buffers unsent;
    int files[FILES_MAX];
    size_t file_count;
    struct iovec vectors[];
} Frame;

typedef enum {
    ON_LOOP,
    PARKED,   /* the I/O thread that gets its next socket event may take it */
    ON_THREAD,
} Place;

typedef struct Reactor Reactor;

typedef struct Channel {
    PyObject_HEAD
    Reactor *reactor;
    Stream *stream;
    bool copies;

    /* Only the event loop uses these. */
    PyObject *owner; /* NULL once closed */
    PyObject *error;
    uint32_t watched; /* the events for which it is in `loop_epoll` */
    bool is_receiving;
    uint64_t queued_bytes;

    /* `Reactor.lock` guards these. */
    Place place;
    bool is_ready;
    struct Channel *next_ready;

    /* Any thread may read these. */
    atomic_bool is_wanted; /* the event loop waits for it */
    atomic_bool is_within_frame;
    _Atomic uint64_t sent_bytes, received_bytes;

    /* The thread that `place` names uses these. */
    uint32_t handshake_events; /* what TLS waits for; 0 once it is established */
    Frame *first, *sending, *last; /* those before `sending` are sent */
    size_t unsent_bytes, unsent_head_bytes;
    uint64_t payload_bytes; /* still to come before the next frame */
    uint64_t discard_bytes; /* the part of them that is dropped */
    Buffers targets;
    FrameSums *sums;
    bool has_targets;
    bool is_finishing;
    bool has_progress; /* a frame was sent or a receive ended, and Python does not know yet */
    int error_number;
} Channel;

struct Reactor {
    PyObject_HEAD
    Py_buffer arena;
    int arena_file;
    off_t arena_offset;
    int loop_epoll, thread_epoll;
    int ready_event; /* readable while `ready` is not empty */
    int stop_event;
    pthread_t *threads;
    size_t thread_count;
    bool is_in_call;
    bool has_postponed; /* the last poll left long steps undone */
    const Channel *last_large; /* only compared */
    _Atomic uint64_t thread_transfers, thread_cpu_ns;
    atomic_size_t offloaded;

    /* `lock` guards these, except that the event loop, their only writer, reads the table freely. */
    pthread_mutex_t lock;
    pthread_cond_t returned;
    Channel **channels; /* by descriptor; strong references */
    size_t channel_slots;
    Channel *ready; /* need the event loop, whatever their sockets report */
};

/* channel.c. The first five need no GIL. */
/* Does a bounded amount of I/O; returns whether more is possible at once. */
bool channel_step(Channel *self, bool may_read);
/* Returns the socket events that it waits for. */
uint32_t channel_interest(const Channel *self);
/* Whether it has something to report to Python. */
bool channel_has_news(const Channel *self);
/* Whether a step could read although the socket is not readable. */
bool channel_is_pending(const Channel *self);
size_t channel_receive_bytes(const Channel *self);
Channel *channel_new(Reactor *reactor, Stream *stream, PyObject *owner, bool copies);
/* Appends its news to the list `events`. */
bool channel_report(Channel *self, PyObject *events);
bool channel_close(Channel *self);

/* reactor.c, for the event loop. */
/* Rejects a call from a second thread or a finalizer, with an exception. */
bool reactor_enter(Reactor *self);
void reactor_reclaim(Channel *channel);
/* Whether an I/O thread should do the channel's transfer. */
bool reactor_should_offload(Channel *channel);
/* Arranges the next step of a channel that is on the loop. */
void reactor_schedule(Channel *channel, bool should_offload);
void reactor_remove(Channel *channel);

#endif
