/* Finds the boundaries of frames in a stream's bytes. `kvorum.wire.frames.header` parses them. */
#include "stream.h"

#include <sys/socket.h>

/* The header, as in docs/reference/wire.md. */
#define HEADER_BYTES 64
#define BODY_BYTES_AT 40
#define PAYLOAD_BYTES_AT 48
#define HEADER_CRC_AT 60
#define BODY_BYTES_MAX (1 << 20)
/* Payload that arrives with its frame is copied once more, so the inbox is small. */
#define INBOX_BYTES (16 << 10)

static uint32_t word_at(const uint8_t *data) {
    uint32_t value;
    memcpy(&value, data, sizeof value);
    return value;
}

static bool is_valid(const uint8_t *header) {
    return crc32c(0, header, HEADER_CRC_AT) == word_at(header + HEADER_CRC_AT) &&
           word_at(header + BODY_BYTES_AT) <= BODY_BYTES_MAX;
}

/* Returns the size of the first frame, as far as it is known. */
static size_t frame_bytes(const Inbox *self) {
    if (self->end - self->begin < HEADER_BYTES || !is_valid(self->data + self->begin))
        return HEADER_BYTES;
    return HEADER_BYTES + word_at(self->data + self->begin + BODY_BYTES_AT);
}

bool inbox_has_frame(const Inbox *self) { return self->end - self->begin >= frame_bytes(self); }

/* Moves an incomplete frame to the front of a buffer that has room for all of it. */
static bool make_room(Inbox *self) {
    size_t size = frame_bytes(self);
    if (self->begin) {
        memmove(self->data, self->data + self->begin, self->end - self->begin);
        self->end -= self->begin;
        self->begin = 0;
    }
    if (size <= self->capacity)
        return true;
    size_t capacity = size > INBOX_BYTES ? size : INBOX_BYTES;
    uint8_t *data = realloc(self->data, capacity);
    if (!data)
        return false;
    self->data = data;
    self->capacity = capacity;
    return true;
}

ssize_t inbox_fill(Stream *stream, bool *is_short) {
    Inbox *self = &stream->inbox;
    if (!make_room(self))
        return -1;
    /* A buffer that has grown reads no further ahead than a small one. */
    size_t size = frame_bytes(self);
    size_t room = (size > INBOX_BYTES ? size : INBOX_BYTES) - self->end;
    ssize_t got;
    if (stream->tls) {
        got = tls_receive(stream->tls, self->data + self->end, room, is_short);
    } else {
        got = recv(stream->fd, self->data + self->end, room, 0);
        *is_short = (size_t)got < room;
    }
    if (got > 0)
        self->end += (size_t)got;
    return got;
}

PyObject *inbox_take_frame(Inbox *self, uint64_t *payload_bytes) {
    const uint8_t *header = self->data + self->begin;
    size_t size = frame_bytes(self);
    *payload_bytes = 0;
    if (is_valid(header))
        memcpy(payload_bytes, header + PAYLOAD_BYTES_AT, sizeof *payload_bytes);
    self->begin += size;
    return Py_BuildValue("y#y#", header, (Py_ssize_t)HEADER_BYTES, header + HEADER_BYTES,
                         (Py_ssize_t)(size - HEADER_BYTES));
}

size_t inbox_copy(Inbox *self, Buffers *views, FrameSums *sums) {
    size_t done = 0;
    while (views->left && self->begin < self->end) {
        size_t size = min_size(views->next->iov_len, self->end - self->begin);
        memcpy(views->next->iov_base, self->data + self->begin, size);
        buffers_advance(views, size, sums);
        self->begin += size;
        done += size;
    }
    return done;
}

void inbox_trim(Inbox *self) {
    if (self->begin == self->end && self->capacity > INBOX_BYTES) {
        free(self->data);
        *self = (Inbox){0};
    }
}
