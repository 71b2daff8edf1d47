/* Computes block keys and part groups. Each function equals the one of its name in
 * `kvorum.core.tokens`, `kvorum.core.keys` or `kvorum.node.engine.index.parts` for the input that it
 * accepts, and declines the rest.
 */
#include "native.h"

#include <openssl/evp.h>

#define KEY_BYTES 64
#define PROMPT_TOKENS_MAX (1 << 20)

/* OpenSSL 3 would search its providers by name in every call that gets `legacy`, which takes longer
 * than hashing a block. The GIL guards `fetched`. */
static const EVP_MD *digest_of(const EVP_MD *legacy, const EVP_MD **fetched) {
#if OPENSSL_VERSION_NUMBER >= 0x30000000L
    if (!*fetched)
        *fetched = EVP_MD_fetch(NULL, EVP_MD_get0_name(legacy), NULL);
#endif
    return *fetched ? *fetched : legacy;
}

PyObject *pack_token_ids(PyObject *const *context, PyObject *const *args) {
    if (!PyList_CheckExact(args[0]) && !PyTuple_CheckExact(args[0]))
        return NULL;
    Py_ssize_t count = PySequence_Fast_GET_SIZE(args[0]);
    if (!count || count > PROMPT_TOKENS_MAX)
        return NULL;
    PyObject *packed = PyBytes_FromStringAndSize(NULL, count * (Py_ssize_t)sizeof(uint32_t));
    if (!packed)
        return NULL;
    PyObject **tokens = PySequence_Fast_ITEMS(args[0]);
    char *out = PyBytes_AS_STRING(packed);
    for (Py_ssize_t at = 0; at < count; at++) {
        int overflow;
        long long id = -1;
        if (PyLong_CheckExact(tokens[at]))
            id = PyLong_AsLongLongAndOverflow(tokens[at], &overflow); /* -1 on overflow */
        if (id < 0 || id > UINT32_MAX) {
            Py_DECREF(packed);
            return NULL;
        }
        uint32_t word = (uint32_t)id;
        memcpy(out + at * (Py_ssize_t)sizeof word, &word, sizeof word);
    }
    return packed;
}

/* Returns the key of one block. `hash` was set up for SHA3-512, and `suffix` may be NULL. */
static PyObject *block_key(EVP_MD_CTX *hash, PyObject *parent, const char *ids, size_t size,
                           PyObject *suffix) {
    unsigned char key[EVP_MAX_MD_SIZE];
    bool ok = EVP_DigestInit_ex(hash, NULL, NULL) &&
              EVP_DigestUpdate(hash, PyBytes_AS_STRING(parent), (size_t)PyBytes_GET_SIZE(parent)) &&
              EVP_DigestUpdate(hash, ids, size);
    if (ok && suffix)
        ok = PyBytes_CheckExact(suffix) &&
             EVP_DigestUpdate(hash, PyBytes_AS_STRING(suffix), (size_t)PyBytes_GET_SIZE(suffix));
    if (!ok || !EVP_DigestFinal_ex(hash, key, NULL))
        return NULL;
    return PyBytes_FromStringAndSize((const char *)key, KEY_BYTES);
}

/* Keeps the GIL, because the callers pass one segment at a time. */
PyObject *hash_blocks(PyObject *const *context, PyObject *const *args) {
    PyObject *parent = args[0], *ids = args[1], *suffixes = args[3];
    if (!PyBytes_CheckExact(parent) || !PyBytes_CheckExact(ids) || !PyLong_CheckExact(args[2]) ||
        !PyTuple_CheckExact(suffixes))
        return NULL;
    Py_ssize_t step = PyLong_AsSsize_t(args[2]);
    if (step <= 0)
        return NULL;
    Py_ssize_t count = PyBytes_GET_SIZE(ids) / step;
    EVP_MD_CTX *hash = EVP_MD_CTX_new();
    static const EVP_MD *sha3_512;
    bool is_ready = hash && EVP_DigestInit_ex(hash, digest_of(EVP_sha3_512(), &sha3_512), NULL);
    PyObject *keys = is_ready ? PyTuple_New(count) : NULL;
    for (Py_ssize_t at = 0; keys && at < count; at++) {
        PyObject *suffix = at < PyTuple_GET_SIZE(suffixes) ? PyTuple_GET_ITEM(suffixes, at) : NULL;
        parent = block_key(hash, parent, PyBytes_AS_STRING(ids) + at * step, (size_t)step, suffix);
        if (parent)
            PyTuple_SET_ITEM(keys, at, parent);
        else
            Py_CLEAR(keys);
    }
    EVP_MD_CTX_free(hash);
    return keys;
}

/* The arguments are three lists or tuples of bytes. */
PyObject *hash_groups(PyObject *const *context, PyObject *const *args) {
    enum { COLUMNS = 3 };
    for (int column = 0; column < COLUMNS; column++)
        if ((!PyList_CheckExact(args[column]) && !PyTuple_CheckExact(args[column])) ||
            Py_SIZE(args[column]) != Py_SIZE(args[0]))
            return NULL;
    Py_ssize_t count = Py_SIZE(args[0]);
    uint64_t *numbers = PyMem_New(uint64_t, (size_t)count);
    EVP_MD_CTX *hash = EVP_MD_CTX_new();
    static const EVP_MD *sha3_256;
    bool ok = numbers && hash && EVP_DigestInit_ex(hash, digest_of(EVP_sha3_256(), &sha3_256), NULL);
    for (Py_ssize_t at = 0; ok && at < count; at++) {
        unsigned char digest[EVP_MAX_MD_SIZE];
        ok = EVP_DigestInit_ex(hash, NULL, NULL);
        for (int column = 0; ok && column < COLUMNS; column++) {
            PyObject *field = PySequence_Fast_GET_ITEM(args[column], at);
            ok = PyBytes_CheckExact(field) &&
                 EVP_DigestUpdate(hash, PyBytes_AS_STRING(field), (size_t)PyBytes_GET_SIZE(field));
        }
        if ((ok = ok && EVP_DigestFinal_ex(hash, digest, NULL)))
            memcpy(numbers + at, digest, sizeof *numbers);
    }
    EVP_MD_CTX_free(hash);
    PyObject *groups = ok ? PyList_New(count) : NULL;
    for (Py_ssize_t at = 0; groups && at < count; at++) {
        PyObject *group = PyLong_FromUnsignedLongLong(numbers[at] ? numbers[at] : 1);
        if (group)
            PyList_SET_ITEM(groups, at, group);
        else
            Py_CLEAR(groups);
    }
    PyMem_Free(numbers);
    return groups;
}
