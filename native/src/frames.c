/* Packs and parses the frames of the data operations; see docs/reference/wire.md.
 *
 * Each function equals the one of its name in `kvorum.wire.frames` for the input that it accepts, and
 * declines the rest; `tests.fuzz` compares them. The structs below are the wire layout, since both
 * supported CPUs are little-endian.
 */
#include "values.h"

/* Limits of the wire format, as in `kvorum.core.limits`. */
#define SLOTS 16384
#define LOOKUP_BLOCKS_MAX 8192
#define BATCH_ITEMS_MAX 1024
#define BODY_BYTES_MAX (1 << 20)
#define PART_BYTES_MAX (64 << 20)
#define PART_FRAMES_MAX 1024
#define PARTS_MAX 1024
#define INDEX_MAX 65535
#define LEASE_MS_MAX 60000
#define NAME_CHARS_MAX 128
#define ZONES_MAX 16

enum { DESCRIBE = 4, LOCATE = 32, MODE = 128 | 256 };
enum { IF_ABSENT = 1, IF_GROUP = 3, REFUSED = 4 };

#define WIRE typedef struct __attribute__((packed, may_alias))
WIRE {
    char magic[4];
    uint8_t version, opcode;
    uint16_t flags;
    uint64_t request_id, epoch, incarnation;
    uint32_t handle, count, body_bytes, deadline_ms;
    uint64_t payload_bytes;
    uint32_t body_crc, header_crc;
} Header;
WIRE { uint32_t lease_ms, zero; } LookupHead;
WIRE { uint32_t present, lease_ms; uint64_t expires; } FoundHead;
WIRE { uint8_t miss, cold; uint16_t shard; uint32_t parts; uint64_t size, group; } State;
WIRE { uint64_t incarnation; uint32_t view_ms, zero; } ReadHead;
WIRE {
    char key[KEY_BYTES];
    uint32_t part, zero;
    uint64_t group;
    uint16_t slot, begin, end, padding;
} ReadItem;
WIRE { uint32_t first, slot, generation, lease_ms; uint64_t expires; } PartsHead;
WIRE { uint8_t miss, codec; uint16_t frames; uint32_t frame_bytes; uint64_t group, offset; } Part;
WIRE { uint8_t condition, zero; uint16_t name_bytes; uint32_t padding; } PutHead;
WIRE {
    char key[KEY_BYTES], parent[KEY_BYTES];
    uint64_t if_group, offset;
    uint32_t index, frame_bytes;
    uint8_t codec, zero[3];
    uint16_t slot, part, parts, frames;
    uint32_t padding;
} PutItem;
WIRE { uint16_t zones, errors; uint32_t zero; } ResultsHead;
WIRE { uint8_t outcome, tier; uint16_t zones; uint32_t replicas; uint64_t group; } Result;
WIRE { uint32_t value; } Word;

static bool set_key(char *key, PyObject *object) {
    return PyBytes_CheckExact(object) && PyBytes_GET_SIZE(object) == KEY_BYTES &&
           memcpy(key, PyBytes_AS_STRING(object), KEY_BYTES);
}

/* The bytes of a frame, with the fields of its parsed header. */
typedef struct {
    Py_buffer view;
    const char *data;
    size_t size;
    Header header;
} Body;

static bool open_bytes(Body *body, PyObject *object) {
    bool is_view = PyMemoryView_Check(object);
    if (!(is_view || PyBytes_CheckExact(object) || PyByteArray_CheckExact(object)) ||
        PyObject_GetBuffer(object, &body->view, PyBUF_ND) < 0)
        return false;
    body->data = body->view.buf;
    body->size = (size_t)body->view.len;
    if (body->view.itemsize == 1 && body->view.ndim == 1)
        return true;
    PyBuffer_Release(&body->view);
    return false;
}

/* Runs a parser whose Python arguments are `(header, body)`. */
static PyObject *parse_body(PyObject *(*parse)(PyObject *const *, const Body *),
                            PyObject *const *context, PyObject *const *args) {
    Body body;
    PyObject **header = fields_of(args[0], 11);
    if (!header || !SET(body.header.flags, header[1]) || !SET(body.header.count, header[6]) ||
        !SET(body.header.body_bytes, header[7]) || !SET(body.header.payload_bytes, header[9]) ||
        !SET(body.header.body_crc, header[10]) || !open_bytes(&body, args[1]))
        return NULL;
    PyObject *result = parse(context, &body);
    PyBuffer_Release(&body.view);
    return result;
}

/* The header. */

static PyObject *pack_plain(PyObject *const *context, PyObject *const *args) {
    Header header = {.magic = {'K', 'V', 'B', '1'}, .version = 1};
    Body body;
    if (!SET(header.opcode, args[0]) || !SET(header.flags, args[1]) ||
        !SET(header.request_id, args[2]) || !SET(header.epoch, args[3]) ||
        !SET(header.incarnation, args[4]) || !SET(header.handle, args[5]) ||
        !SET(header.count, args[6]) || !SET(header.deadline_ms, args[7]) ||
        !SET(header.payload_bytes, args[8]) || !open_bytes(&body, args[9]))
        return NULL;
    PyObject *frame = body.size <= UINT32_MAX ? BYTES(NULL, sizeof header + body.size) : NULL;
    if (frame) {
        char *out = PyBytes_AS_STRING(frame);
        header.body_bytes = (uint32_t)body.size;
        header.body_crc = crc32c_copy(0, out + sizeof header, body.data, body.size);
        header.header_crc = crc32c(0, &header, offsetof(Header, header_crc));
        memcpy(out, &header, sizeof header);
    }
    PyBuffer_Release(&body.view);
    return frame;
}

/* context: Header */
static PyObject *parse_header(PyObject *const *context, PyObject *const *args) {
    Body data;
    if (!open_bytes(&data, args[0]))
        return NULL;
    Header h = data.size >= sizeof h ? *(const Header *)data.data : (Header){0};
    PyBuffer_Release(&data.view);
    if (memcmp(h.magic, "KVB1", 4) || h.version != 1 ||
        crc32c(0, &h, offsetof(Header, header_crc)) != h.header_crc ||
        h.body_bytes > BODY_BYTES_MAX || h.count > LOOKUP_BLOCKS_MAX ||
        h.payload_bytes > (uint64_t)BATCH_ITEMS_MAX * PART_BYTES_MAX)
        return NULL;
    return RECORD(context[0], NUMBER(h.opcode), NUMBER(h.flags), NUMBER(h.request_id),
                  NUMBER(h.epoch), NUMBER(h.incarnation), NUMBER(h.handle), NUMBER(h.count),
                  NUMBER(h.body_bytes), NUMBER(h.deadline_ms), NUMBER(h.payload_bytes),
                  NUMBER(h.body_crc));
}

static PyObject *checked_body(PyObject *const *context, const Body *body) {
    bool ok = body->size == body->header.body_bytes &&
              crc32c(0, body->data, body->size) == body->header.body_crc;
    return ok ? Py_NewRef(Py_None) : NULL;
}

/* context: Header */
static PyObject *parse_frame(PyObject *const *context, PyObject *const *args) {
    PyObject *header = parse_header(context, args);
    PyObject *checked = header ? parse_body(checked_body, NULL, (PyObject *[]){header, args[1]}) : NULL;
    bool ok = checked;
    Py_XDECREF(checked);
    return keep_if(ok, header);
}

/* LOOKUP. */

static PyObject *pack_lookup(PyObject *const *context, PyObject *const *args) {
    size_t count;
    PyObject *body, **keys = items_of(args[0], &count);
    LookupHead *head = keys ? new_zeroed(&body, sizeof *head + count * KEY_BYTES) : NULL;
    if (!head)
        return NULL;
    bool ok = SET(head->lease_ms, args[1]);
    for (size_t at = 0; ok && at < count; at++)
        ok = set_key((char *)(head + 1) + at * KEY_BYTES, keys[at]);
    return keep_if(ok, body);
}

static PyObject *parsed_lookup(PyObject *const *context, const Body *body) {
    const LookupHead *head = (const LookupHead *)body->data;
    size_t wanted = body->header.count, count = (body->size - sizeof *head) / KEY_BYTES;
    if (body->size < sizeof *head || body->size != sizeof *head + count * KEY_BYTES || !wanted ||
        wanted > LOOKUP_BLOCKS_MAX || count < wanted ||
        count > (body->header.flags & MODE ? 2 * wanted : wanted) || head->lease_ms > LEASE_MS_MAX)
        return NULL;
    PyObject *keys = PyTuple_New((Py_ssize_t)count);
    for (size_t at = 0; keys && at < count; at++)
        put(&keys, at, BYTES((const char *)(head + 1) + at * KEY_BYTES, KEY_BYTES));
    return RECORD((PyObject *)&PyTuple_Type, keys, NUMBER(head->lease_ms));
}

static PyObject *split_found_body(PyObject *const *context, const Body *body) {
    const FoundHead *head = (const FoundHead *)body->data;
    size_t count = body->header.flags & DESCRIBE ? body->header.count : 0;
    size_t end = sizeof *head + count * sizeof(State);
    bool has_places = count && body->header.flags & LOCATE;
    if (body->size < end || (body->size > end && !has_places) ||
        head->present > (count ? count : LOOKUP_BLOCKS_MAX))
        return NULL;
    return RECORD((PyObject *)&PyTuple_Type, NUMBER(head->present), NUMBER(head->lease_ms),
                  NUMBER(head->expires), BYTES((const char *)(head + 1), end - sizeof *head),
                  BYTES(body->data + end, body->size - end));
}

/* Fills `out` from the engine's columns: a row's group and first run, a run's length and next. */
static bool fill_states(State *out, PyObject **rows, size_t count, const Py_buffer *columns,
                        State state) {
    const uint64_t *groups = columns[0].buf;
    const int32_t *firsts = columns[1].buf, *nexts = columns[3].buf;
    const uint32_t *lengths = columns[2].buf;
    size_t rows_end = min_size((size_t)columns[0].len / 8, (size_t)columns[1].len / 4);
    size_t runs_end = min_size((size_t)columns[2].len / 4, (size_t)columns[3].len / 4);
    for (size_t at = 0; at < count; at++) {
        uint32_t row;
        if (!SET(row, rows[at]) || row >= rows_end)
            return false;
        out[at] = state;
        out[at].group = groups[row];
        for (int32_t run = state.size ? -1 : firsts[row], seen = 0; run != -1; run = nexts[run]) {
            if ((size_t)run >= runs_end || seen++ == PARTS_MAX)
                return false;
            out[at].size += lengths[run];
        }
    }
    return true;
}

/* The function of `kvorum.node.engine.handlers.lookups`. */
static PyObject *pack_present(PyObject *const *context, PyObject *const *args) {
    static const char *const formats[] = {"Q", "i", "I", "i"};
    State state = {0};
    Py_buffer columns[4];
    size_t count, opened = 0;
    PyObject **rows = items_of(args[0], &count), **objects = fields_of(args[1], 4);
    bool ok = rows && objects && SET(state.shard, args[2]) && SET(state.parts, args[3]) &&
              SET(state.size, args[4]);
    while (ok && opened < 4) {
        ok = !PyObject_GetBuffer(objects[opened], &columns[opened], PyBUF_FORMAT | PyBUF_ND);
        if (ok) {
            ok = !strcmp(columns[opened].format, formats[opened]);
            opened++;
        }
    }
    /* Again, because opening a buffer can run Python code. */
    rows = ok ? items_of(args[0], &count) : NULL;
    PyObject *states = rows ? BYTES(NULL, count * sizeof(State)) : NULL;
    ok = states && fill_states((State *)PyBytes_AS_STRING(states), rows, count, columns, state);
    while (opened)
        PyBuffer_Release(&columns[--opened]);
    return keep_if(ok, states);
}

/* The function of `kvorum.client.ops.prefix`. context: LocatedBlock, ColdBlock */
static PyObject *locate_blocks(PyObject *const *context, PyObject *const *args) {
    PyObject *keys = args[0], *packed = args[1], *slot = args[3], *nodes = args[4];
    PyObject **shape = fields_of(args[5], 3);
    uint64_t parts, size_min, size_max;
    uint32_t first;
    if (!PyTuple_CheckExact(keys) || !PyBytes_CheckExact(packed) || !SET(first, args[2]) ||
        !shape || !SET(parts, shape[0]) || !SET(size_min, shape[1]) || !SET(size_max, shape[2]))
        return NULL;
    const State *states = (const State *)PyBytes_AS_STRING(packed);
    size_t size = (size_t)PyBytes_GET_SIZE(packed), described = size / sizeof(State), count = 0;
    if (size % sizeof(State) || first + described > (size_t)PyTuple_GET_SIZE(keys))
        return NULL;
    for (; count < described; count++) {
        State state = states[count];
        if (state.miss || state.parts != parts || !state.group || state.size < size_min ||
            state.size > size_max)
            break;
    }
    PyObject *blocks = PyTuple_New((Py_ssize_t)count);
    for (size_t at = 0; blocks && at < count; at++) {
        PyObject *key = PyTuple_GET_ITEM(keys, (Py_ssize_t)(first + at));
        PyObject *kind = context[states[at].cold != 0];
        put(&blocks, at,
            RECORD(kind, NUMBER(first + at), Py_NewRef(key), Py_NewRef(slot),
                   NUMBER(states[at].group), NUMBER(states[at].size), NUMBER(parts),
                   Py_NewRef(nodes)));
    }
    return blocks;
}

/* The function of `kvorum.client.types.results`. context: Hit, and the descriptors of its slots */
static PyObject *full_hit(PyObject *const *context, PyObject *const *args) {
    enum { FIELDS = 14 };
    PyObject **slots = fields_of(context[1], FIELDS);
    if (!slots || !PyType_Check(context[0]))
        return NULL;
    PyObject *defaults = Py_BuildValue("sd()[i]", "", 0.0, 0);
    if (!defaults)
        return NULL;
    PyObject **rest = PySequence_Fast_ITEMS(defaults);
    PyObject *values[FIELDS] = {args[0], args[1], Py_None, args[2], args[3], args[4], args[5],
                                args[6], rest[0], rest[1], rest[2], args[7], rest[3], Py_None};
    PyTypeObject *type = (PyTypeObject *)context[0];
    PyObject *hit = type->tp_alloc(type, 0);
    for (size_t at = 0; hit && at < FIELDS; at++) {
        descrsetfunc set = Py_TYPE(slots[at])->tp_descr_set;
        if (!set || set(slots[at], hit, values[at]) < 0)
            Py_CLEAR(hit);
    }
    Py_DECREF(defaults);
    return hit;
}

/* The frame sizes and checksums that follow the records of a body. */

typedef struct {
    size_t sizes_at, checksums_at; /* offsets of the next ones in the body */
    PyObject *repeated;            /* the function that shares equal tuples */
    PyObject *last;                /* its last result, for `last_bytes` */
    uint32_t last_bytes;
} Shapes;

/* The first pass over the records adds up the bytes of both arrays. */
static bool count_shape(Shapes *shapes, size_t frames, size_t frame_bytes) {
    shapes->sizes_at += frame_bytes ? 0 : sizeof(Word) * frames;
    shapes->checksums_at += sizeof(Word) * frames;
    return frames <= PART_FRAMES_MAX;
}

/* Turns these sums into offsets, and returns the end of the arrays. */
static size_t place_shapes(Shapes *shapes, size_t start) {
    size_t end = start + shapes->sizes_at + shapes->checksums_at;
    shapes->checksums_at = start + shapes->sizes_at;
    shapes->sizes_at = start;
    return end;
}

/* Returns the frame sizes of the next record, and sets `total` to their sum. */
static PyObject *read_sizes(Shapes *shapes, const Body *body, size_t frames, uint32_t frame_bytes,
                            uint64_t *total) {
    *total = (uint64_t)frames * frame_bytes;
    if (*total > PART_BYTES_MAX)
        return NULL;
    if (frame_bytes) {
        if (!shapes->last || shapes->last_bytes != frame_bytes ||
            PyObject_Length(shapes->last) != (Py_ssize_t)frames)
            Py_XSETREF(shapes->last, PyObject_CallFunction(shapes->repeated, "In", frame_bytes,
                                                           (Py_ssize_t)frames));
        shapes->last_bytes = frame_bytes;
        return Py_XNewRef(shapes->last);
    }
    PyObject *sizes = PyTuple_New((Py_ssize_t)frames);
    for (size_t at = 0; sizes && at < frames; at++, shapes->sizes_at += sizeof(Word)) {
        uint32_t size = ((const Word *)(body->data + shapes->sizes_at))->value;
        *total += size;
        put(&sizes, at, size && *total <= PART_BYTES_MAX ? NUMBER(size) : NULL);
    }
    return sizes;
}

static PyObject *read_checksums(Shapes *shapes, const Body *body, size_t frames) {
    shapes->checksums_at += sizeof(Word) * frames;
    return BYTES(body->data + shapes->checksums_at - sizeof(Word) * frames, sizeof(Word) * frames);
}

/* Parsers read the records twice, so they work on a copy that nothing else can change. */
static void *copy_records(const Body *body, size_t start, size_t record_bytes) {
    size_t count = body->header.count, size = count * record_bytes;
    if (!count || count > BATCH_ITEMS_MAX || body->size < start + size)
        return NULL;
    void *records = PyMem_Malloc(size);
    return records ? memcpy(records, body->data + start, size) : NULL;
}

/* A part's frames as Python has them. */
typedef struct {
    PyObject **sizes;
    size_t frames;
    uint32_t frame_bytes; /* 0 if they differ */
    PyObject *checksums;
} Shape;

static bool shape_of(Shape *shape, PyObject *sizes, PyObject *checksums) {
    shape->checksums = checksums;
    if (!(shape->sizes = items_of(sizes, &shape->frames)) || !shape->frames ||
        !PyBytes_CheckExact(checksums) ||
        (size_t)PyBytes_GET_SIZE(checksums) != sizeof(Word) * shape->frames ||
        !SET(shape->frame_bytes, shape->sizes[0]))
        return false;
    for (size_t at = 1; at < shape->frames; at++) {
        uint32_t size;
        if (shape->sizes[at] == shape->sizes[0])
            continue;
        if (!SET(size, shape->sizes[at]))
            return false;
        if (size != shape->frame_bytes)
            shape->frame_bytes = 0;
    }
    return true;
}

static void write_shape(Shapes *shapes, void *body, const Shape *shape) {
    for (size_t at = 0; !shape->frame_bytes && at < shape->frames; at++) {
        SET(((Word *)((char *)body + shapes->sizes_at))->value, shape->sizes[at]);
        shapes->sizes_at += sizeof(Word);
    }
    size_t size = sizeof(Word) * shape->frames;
    memcpy((char *)body + shapes->checksums_at, PyBytes_AS_STRING(shape->checksums), size);
    shapes->checksums_at += size;
}

/* GET, VIEW and REPORT. */

static PyObject *pack_read(PyObject *const *context, PyObject *const *args) {
    size_t count;
    PyObject *body, **items = items_of(args[0], &count);
    ReadHead *head = items ? new_zeroed(&body, sizeof *head + count * sizeof(ReadItem)) : NULL;
    if (!head)
        return NULL;
    bool ok = SET(head->incarnation, args[1]) && SET(head->view_ms, args[2]);
    for (size_t at = 0; ok && at < count; at++) {
        ReadItem *out = (ReadItem *)(head + 1) + at;
        PyObject **item = fields_of(items[at], 6);
        ok = item && set_key(out->key, item[0]) && SET(out->part, item[1]) &&
             SET(out->group, item[2]) && SET(out->slot, item[3]) && SET(out->begin, item[4]) &&
             SET(out->end, item[5]);
    }
    return keep_if(ok, body);
}

/* context: ReadArgs, GetItem */
static PyObject *parsed_read(PyObject *const *context, const Body *body) {
    const ReadHead *head = (const ReadHead *)body->data;
    size_t count = body->header.count;
    if (!count || count > BATCH_ITEMS_MAX ||
        body->size != sizeof *head + count * sizeof(ReadItem) || head->view_ms > LEASE_MS_MAX)
        return NULL;
    PyObject *items = PyList_New((Py_ssize_t)count);
    for (size_t at = 0; items && at < count; at++) {
        ReadItem item = ((const ReadItem *)(head + 1))[at];
        bool ok = item.part < PARTS_MAX && item.slot < SLOTS && item.begin < PART_FRAMES_MAX &&
                  item.end <= PART_FRAMES_MAX && (!item.end || item.end > item.begin);
        put(&items, at,
            ok ? RECORD(context[1], BYTES(item.key, KEY_BYTES), NUMBER(item.part),
                        NUMBER(item.group), NUMBER(item.slot), NUMBER(item.begin), NUMBER(item.end))
               : NULL);
    }
    return RECORD(context[0], NUMBER(head->incarnation), NUMBER(head->view_ms), items);
}

/* Fills `record` and `shape`, which has no frames for a miss. */
static bool part_of(PyObject *object, bool is_view, Part *record, Shape *shape) {
    PyObject **part = fields_of(object, 7);
    *record = (Part){0};
    shape->frames = shape->frame_bytes = 0;
    if (!part || !SET(record->miss, part[0]) || !SET(record->group, part[2]))
        return false;
    if (record->miss)
        return true;
    if (!SET(record->codec, part[1]) || (is_view && !SET(record->offset, part[3])) ||
        !shape_of(shape, part[5], part[6]))
        return false;
    record->frames = (uint16_t)shape->frames;
    record->frame_bytes = shape->frame_bytes;
    return true;
}

static PyObject *pack_parts(PyObject *const *context, PyObject *const *args) {
    PartsHead head;
    Part record;
    Shape shape;
    Shapes shapes = {0};
    size_t count;
    PyObject *body, **answer = fields_of(args[0], 6);
    PyObject **parts = answer ? items_of(answer[5], &count) : NULL;
    if (!parts || !SET(head.first, answer[0]) || !SET(head.slot, answer[1]) ||
        !SET(head.generation, answer[2]) || !SET(head.lease_ms, answer[3]) ||
        !SET(head.expires, answer[4]))
        return NULL;
    for (size_t at = 0; at < count; at++)
        if (!part_of(parts[at], head.generation, &record, &shape) ||
            !count_shape(&shapes, shape.frames, shape.frame_bytes))
            return NULL;
    PartsHead *out = new_zeroed(&body, place_shapes(&shapes, sizeof head + count * sizeof record));
    if (!out)
        return NULL;
    *out = head;
    for (size_t at = 0; at < count; at++) {
        part_of(parts[at], head.generation, (Part *)(out + 1) + at, &shape);
        if (shape.frames)
            write_shape(&shapes, out, &shape);
    }
    return body;
}

/* context: Parts, Part, repeated */
static PyObject *parsed_parts(PyObject *const *context, const Body *body) {
    Part *records = copy_records(body, sizeof(PartsHead), sizeof *records);
    if (!records)
        return NULL;
    PartsHead head = *(const PartsHead *)body->data;
    Shapes shapes = {.repeated = context[2]};
    size_t count = body->header.count;
    bool ok = true;
    for (Part *part = records; ok && part < records + count; part++)
        ok = count_shape(&shapes, part->frames, part->frame_bytes) && !part->miss != !part->frames;
    ok = ok && place_shapes(&shapes, sizeof head + count * sizeof *records) == body->size;
    PyObject *parts = ok ? PyList_New((Py_ssize_t)count) : NULL;
    uint64_t size, total = 0;
    for (size_t at = 0; parts && at < count; at++, total += size) {
        Part *part = records + at;
        PyObject *sizes = read_sizes(&shapes, body, part->frames, part->frame_bytes, &size);
        put(&parts, at,
            RECORD(context[1], NUMBER(part->miss), NUMBER(part->codec), NUMBER(part->group),
                   NUMBER(part->offset), NUMBER(size), sizes,
                   read_checksums(&shapes, body, part->frames)));
    }
    PyMem_Free(records);
    Py_XDECREF(shapes.last);
    ok = body->header.payload_bytes == total || (!body->header.payload_bytes && head.generation);
    return RECORD(context[0], NUMBER(head.first), NUMBER(head.slot), NUMBER(head.generation),
                  NUMBER(head.lease_ms), NUMBER(head.expires), keep_if(ok, parts));
}

/* PUT and COMMIT. */

static bool put_item_of(PyObject *object, PutItem *record, Shape *shape) {
    PyObject **item = fields_of(object, 12);
    if (!item || !shape_of(shape, item[6], item[7]))
        return false;
    record->frames = (uint16_t)shape->frames;
    record->frame_bytes = shape->frame_bytes;
    return set_key(record->key, item[0]) && set_key(record->parent, item[1]) &&
           SET(record->index, item[2]) && SET(record->slot, item[3]) &&
           SET(record->part, item[4]) && SET(record->parts, item[5]) &&
           SET(record->if_group, item[8]) && SET(record->codec, item[9]) &&
           SET(record->offset, item[10]);
}

static PyObject *pack_put(PyObject *const *context, PyObject *const *args) {
    PutHead head = {0};
    PutItem record;
    Shape shape;
    Shapes shapes = {0};
    size_t count;
    Py_ssize_t name_bytes;
    const char *name = PyUnicode_AsUTF8AndSize(args[1], &name_bytes);
    PyObject *body, **items = items_of(args[0], &count);
    if (!name || name_bytes > UINT16_MAX || !items || !SET(head.condition, args[2]))
        return NULL;
    head.name_bytes = (uint16_t)name_bytes;
    for (size_t at = 0; at < count; at++)
        if (!put_item_of(items[at], &record, &shape) ||
            !count_shape(&shapes, shape.frames, shape.frame_bytes))
            return NULL;
    size_t name_at = place_shapes(&shapes, sizeof head + count * sizeof record);
    PutHead *out = new_zeroed(&body, name_at + head.name_bytes);
    if (!out)
        return NULL;
    *out = head;
    for (size_t at = 0; at < count; at++) {
        put_item_of(items[at], (PutItem *)(out + 1) + at, &shape);
        write_shape(&shapes, out, &shape);
    }
    memcpy((char *)out + name_at, name, head.name_bytes);
    return body;
}

static int compare_parts(const void *first, const void *second) {
    const PutItem *a = first, *b = second;
    return a->part != b->part ? a->part - b->part : memcmp(a->key, b->key, KEY_BYTES);
}

/* Reorders the records. */
static bool has_duplicates(PutItem *records, size_t count) {
    qsort(records, count, sizeof *records, compare_parts);
    for (size_t at = 1; at < count; at++)
        if (!compare_parts(records + at - 1, records + at))
            return true;
    return false;
}

/* context: PutArgs, PutItem, repeated */
static PyObject *parsed_put(PyObject *const *context, const Body *body) {
    PutItem *records = copy_records(body, sizeof(PutHead), sizeof *records);
    if (!records)
        return NULL;
    PutHead head = *(const PutHead *)body->data;
    Shapes shapes = {.repeated = context[2]};
    size_t count = body->header.count;
    bool ok = head.condition >= IF_ABSENT && head.condition <= IF_GROUP && head.name_bytes;
    for (PutItem *item = records; ok && item < records + count; item++)
        ok = count_shape(&shapes, item->frames, item->frame_bytes) && item->frames &&
             item->index <= INDEX_MAX && item->slot < SLOTS && item->part < item->parts &&
             item->parts <= PARTS_MAX && !item->if_group == (head.condition != IF_GROUP);
    size_t name_at = place_shapes(&shapes, sizeof head + count * sizeof *records);
    ok = ok && name_at + head.name_bytes == body->size;
    PyObject *writer = ok ? PyUnicode_DecodeUTF8(body->data + name_at, head.name_bytes, NULL) : NULL;
    ok = writer && PyUnicode_GET_LENGTH(writer) <= NAME_CHARS_MAX;
    PyObject *items = ok ? PyList_New((Py_ssize_t)count) : NULL;
    uint64_t size, total = 0;
    for (size_t at = 0; items && at < count; at++, total += size) {
        PutItem *item = records + at;
        PyObject *sizes = read_sizes(&shapes, body, item->frames, item->frame_bytes, &size);
        put(&items, at,
            RECORD(context[1], BYTES(item->key, KEY_BYTES), BYTES(item->parent, KEY_BYTES),
                   NUMBER(item->index), NUMBER(item->slot), NUMBER(item->part), NUMBER(item->parts),
                   sizes, read_checksums(&shapes, body, item->frames), NUMBER(item->if_group),
                   NUMBER(item->codec), NUMBER(item->offset), NUMBER(size)));
    }
    items = keep_if(items && !has_duplicates(records, count), items);
    PyMem_Free(records);
    Py_XDECREF(shapes.last);
    return RECORD(context[0], NUMBER(head.condition), writer, items, NUMBER(total));
}

/* The two functions for results accept only those that were all stored in the same zones. */

static bool same_names(PyObject *a, PyObject *b) {
    if (!PyTuple_CheckExact(b) || PyTuple_GET_SIZE(a) != PyTuple_GET_SIZE(b))
        return false;
    size_t size = (size_t)PyTuple_GET_SIZE(a) * sizeof(PyObject *);
    return !memcmp(PySequence_Fast_ITEMS(a), PySequence_Fast_ITEMS(b), size);
}

static PyObject *pack_results(PyObject *const *context, PyObject *const *args) {
    size_t count;
    PyObject *body, **results = items_of(args[0], &count);
    PyObject **first = results && count ? fields_of(results[0], 6) : NULL;
    if (!first || !PyTuple_CheckExact(first[4]) || PyTuple_GET_SIZE(first[4]) > ZONES_MAX)
        return NULL;
    PyObject **zones = PySequence_Fast_ITEMS(first[4]);
    size_t zone_count = (size_t)PyTuple_GET_SIZE(first[4]), names_size = 0;
    char names[ZONES_MAX * (sizeof(uint16_t) + NAME_CHARS_MAX)];
    for (size_t at = 0; at < zone_count; at++) {
        Py_ssize_t size;
        const char *name = PyUnicode_AsUTF8AndSize(zones[at], &size);
        if (!name || size > NAME_CHARS_MAX)
            return NULL;
        for (size_t earlier = 0; earlier < at; earlier++)
            if (!PyUnicode_Compare(zones[earlier], zones[at]))
                return NULL;
        memcpy(names + names_size, &(uint16_t){(uint16_t)size}, sizeof(uint16_t));
        memcpy(names + names_size + sizeof(uint16_t), name, (size_t)size);
        names_size += sizeof(uint16_t) + (size_t)size;
    }
    ResultsHead *head = new_zeroed(&body, sizeof *head + count * sizeof(Result) + names_size);
    if (!head)
        return NULL;
    head->zones = (uint16_t)zone_count;
    Result *out = (Result *)(head + 1);
    memcpy(out + count, names, names_size);
    bool ok = true;
    for (size_t at = 0; ok && at < count; at++, out++) {
        PyObject **result = fields_of(results[at], 6);
        out->zones = (uint16_t)((1u << zone_count) - 1);
        ok = result && result[1] == Py_None && same_names(first[4], result[4]) &&
             SET(out->outcome, result[0]) && SET(out->tier, result[2]) &&
             SET(out->group, result[3]) && SET(out->replicas, result[5]);
    }
    return keep_if(ok, body);
}

/* context: PutResult, and a function of (bytes, count) that returns the zones' names */
static PyObject *parsed_results(PyObject *const *context, const Body *body) {
    size_t count = body->header.count, end = sizeof(ResultsHead) + count * sizeof(Result);
    if (!count || count > BATCH_ITEMS_MAX || body->size < end ||
        body->size > end + ZONES_MAX * (sizeof(uint16_t) + NAME_CHARS_MAX))
        return NULL;
    ResultsHead head = *(const ResultsHead *)body->data;
    if (head.errors || head.zones > ZONES_MAX)
        return NULL;
    PyObject *zones = PyObject_CallFunction(context[1], "y#i", body->data + end,
                                            (Py_ssize_t)(body->size - end), (int)head.zones);
    PyObject *results = zones ? PyList_New((Py_ssize_t)count) : NULL;
    for (size_t at = 0; results && at < count; at++) {
        Result result = ((const Result *)(body->data + sizeof head))[at];
        bool ok = result.outcome != REFUSED && result.zones == (1u << head.zones) - 1;
        put(&results, at,
            ok ? RECORD(context[0], NUMBER(result.outcome), Py_NewRef(Py_None), NUMBER(result.tier),
                        NUMBER(result.group), Py_NewRef(zones), NUMBER(result.replicas))
               : NULL);
    }
    Py_XDECREF(zones);
    return results;
}

#define BODY_PARSER(name, parse)                                                                   \
    static PyObject *name(PyObject *const *context, PyObject *const *args) {                       \
        return parse_body(parse, context, args);                                                   \
    }
BODY_PARSER(check_body, checked_body)
BODY_PARSER(parse_lookup, parsed_lookup)
BODY_PARSER(split_found, split_found_body)
BODY_PARSER(parse_read, parsed_read)
BODY_PARSER(parse_parts, parsed_parts)
BODY_PARSER(parse_put, parsed_put)
BODY_PARSER(parse_results, parsed_results)

#define CODEC(name, context_size, args_count) {#name, name, context_size, args_count}
const FrameCodec frame_codecs[] = {
    CODEC(pack_plain, 0, 10),  CODEC(parse_header, 1, 1),  CODEC(check_body, 0, 2),
    CODEC(parse_lookup, 0, 2), CODEC(split_found, 0, 2),   CODEC(locate_blocks, 2, 6),
    CODEC(hash_blocks, 0, 4),  CODEC(hash_groups, 0, 3),   CODEC(pack_token_ids, 0, 1),
    CODEC(pack_present, 0, 5), CODEC(full_hit, 2, 8),      CODEC(byte_count, 0, 1),
    CODEC(get_items, 1, 3),    CODEC(put_items, 1, 7),     CODEC(uniform_parts, 0, 4),
    CODEC(split, 0, 2),        CODEC(whole_parts, 2, 2),  CODEC(parse_frame, 1, 2),
    CODEC(pack_lookup, 0, 2),
    CODEC(pack_read, 0, 3),    CODEC(parse_read, 2, 2),    CODEC(pack_parts, 0, 1),
    CODEC(parse_parts, 3, 2),  CODEC(pack_put, 0, 3),      CODEC(parse_put, 3, 2),
    CODEC(pack_results, 0, 1), CODEC(parse_results, 2, 2), {0},
};
