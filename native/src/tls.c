/* TLS through OpenSSL, with the settings of `TlsMaterial.context`.
 *
 * OpenSSL reads and writes memory buffers here, so that one system call moves many records. Its
 * own read-ahead is not used, because OpenSSL 3.0 moves the rest of the buffer for every record.
 */
#include "native.h"

#include <openssl/err.h>
#include <openssl/ssl.h>
#include <openssl/x509v3.h>
#include <poll.h>
#include <sys/socket.h>

#if OPENSSL_VERSION_NUMBER < 0x10101000L
#error "the native module needs OpenSSL 1.1.1 or later"
#endif

#define RECORD_BYTES (16 << 10)
#define BURST_BYTES (208 << 10)
/* With room for one more record. Below the data process's mmap threshold, so `malloc` is cheap. */
#define BUFFER_BYTES (BURST_BYTES + 2 * RECORD_BYTES)
/* The TLS 1.2 ciphers that Python's `ssl` enables. */
#define CIPHERS                                                                                    \
    "@SECLEVEL=2:ECDH+AESGCM:ECDH+CHACHA20:ECDH+AES:DHE+AES:!aNULL:!eNULL:!aDSS:!SHA1:!AESCCM"
/* Those of TLS 1.3 in gRPC's order. OpenSSL would prefer the slower AES-256. */
#define CIPHER_SUITES "TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384:TLS_CHACHA20_POLY1305_SHA256"

typedef struct {
    PyObject_HEAD
    SSL_CTX *context;
    bool is_server;
} TlsContext;

/* Ciphertext. `data` is NULL while the connection is idle. */
typedef struct {
    uint8_t *data;
    size_t begin, end;
} Queue;

struct Tls {
    SSL *ssl;
    int fd;
    Queue in, out;
    size_t unreported; /* plaintext that is encrypted, but was not yet reported as sent */
    int socket_errno;  /* why the last read from the socket failed; 0 at its end */
    bool drained;      /* whether the last read from the socket was short */
    char error[200];
};

static bool reserve(Queue *queue) {
    if (queue->begin == queue->end)
        queue->begin = queue->end = 0;
    return queue->data || (queue->data = malloc(BUFFER_BYTES));
}

static void trim(Queue *queue) {
    if (queue->begin == queue->end) {
        free(queue->data);
        queue->data = NULL;
    }
}

void tls_trim(Tls *self) {
    trim(&self->in);
    trim(&self->out);
}

static int flush(Tls *self) {
    Queue *out = &self->out;
    while (out->begin < out->end) {
        struct iovec rest = {out->data + out->begin, out->end - out->begin};
        ssize_t sent = socket_send(self->fd, &rest, 1, false);
        if (sent < 0)
            return -1;
        out->begin += (size_t)sent;
    }
    return 0;
}

/* Never asks for a retry. Only a peer that causes replies without reading them can fill `out`. */
static int bio_write(BIO *bio, const char *data, int size) {
    Tls *self = BIO_get_data(bio);
    if (!reserve(&self->out) || (size_t)size > BUFFER_BYTES - self->out.end) {
        self->socket_errno = ENOBUFS;
        return -1;
    }
    memcpy(self->out.data + self->out.end, data, (size_t)size);
    self->out.end += (size_t)size;
    return size;
}

static int bio_read(BIO *bio, char *data, int size) {
    Tls *self = BIO_get_data(bio);
    Queue *in = &self->in;
    BIO_clear_retry_flags(bio);
    if (in->begin == in->end) {
        ssize_t got = reserve(in) ? recv(self->fd, in->data, BUFFER_BYTES, 0) : -1;
        if (got <= 0) {
            self->socket_errno = got ? errno : 0;
            if (self->socket_errno == EAGAIN || self->socket_errno == EINTR)
                BIO_set_retry_read(bio);
            return -1;
        }
        in->end = (size_t)got;
        self->drained = got < BUFFER_BYTES;
    }
    size_t count = min_size((size_t)size, in->end - in->begin);
    memcpy(data, in->data + in->begin, count);
    in->begin += count;
    return (int)count;
}

static long bio_control(BIO *bio, int command, long number, void *pointer) {
    return command == BIO_CTRL_FLUSH;
}

static const char *last_reason(void) {
    const char *reason = ERR_reason_error_string(ERR_peek_error());
    ERR_clear_error();
    return reason ? reason : "unknown error";
}

/* Translates a failed OpenSSL call. Returns 0 if the peer closed the connection, else -1. */
static int failure(Tls *self, int result) {
    int kind = SSL_get_error(self->ssl, result);
    if (kind == SSL_ERROR_SSL) {
        long verdict = SSL_get_verify_result(self->ssl);
        snprintf(self->error, sizeof self->error, "TLS error: %s%s%s", last_reason(),
                 verdict ? ": " : "", verdict ? X509_verify_cert_error_string(verdict) : "");
        flush(self); /* the alert */
        errno = EPROTO;
        return -1;
    }
    ERR_clear_error();
    /* Frames have lengths, so a close without close_notify cannot truncate one unnoticed. */
    errno = kind == SSL_ERROR_WANT_READ ? EAGAIN : self->socket_errno;
    return kind == SSL_ERROR_ZERO_RETURN || !errno ? 0 : -1;
}

const char *tls_error(const Tls *self) { return self->error; }

int tls_handshake(Tls *self, short *events) {
    ERR_clear_error();
    int result = SSL_do_handshake(self->ssl);
    if (result != 1) {
        if (!failure(self, result))
            errno = ECONNRESET;
        if (errno != EAGAIN)
            return -1;
    }
    *events = POLLOUT;
    if (flush(self) < 0)
        return -1;
    *events = POLLIN;
    errno = EAGAIN;
    return result == 1 ? 0 : -1;
}

/* Encrypts a burst from the front of `pieces`, a record at a time. */
static int encrypt_burst(Tls *self, const Buffers *pieces) {
    ERR_clear_error();
    for (struct iovec *piece = pieces->next; piece < pieces->end; piece++) {
        for (size_t at = 0; at < piece->iov_len; at += RECORD_BYTES) {
            if (self->out.begin < self->out.end && self->out.end >= BURST_BYTES)
                return 0;
            int size = (int)min_size(piece->iov_len - at, RECORD_BYTES);
            int result = SSL_write(self->ssl, (uint8_t *)piece->iov_base + at, size);
            if (result <= 0) {
                if (!failure(self, result) || errno == EAGAIN)
                    errno = EPIPE;
                return -1;
            }
            self->unreported += (size_t)result;
        }
    }
    return 0;
}

/* One byte stays unreported for each byte of ciphertext that the kernel does not have yet, so a
 * caller needs no flush. As with `SSL_write`, it must offer the unreported bytes again. */
ssize_t tls_send(Tls *self, const Buffers *pieces) {
    int status = flush(self);
    if (!status && !self->unreported && !(status = encrypt_burst(self, pieces)))
        status = flush(self);
    size_t held = min_size(self->unreported, self->out.end - self->out.begin);
    size_t sent = min_size(self->unreported - held, pieces->left);
    if (status < 0 && (errno != EAGAIN || !sent))
        return -1;
    self->unreported -= sent;
    return (ssize_t)sent;
}

ssize_t tls_receive(Tls *self, void *target, size_t size, bool *drained) {
    ERR_clear_error();
    int result = SSL_read(self->ssl, target, (int)min_size(size, RECORD_BYTES));
    if (result <= 0)
        return failure(self, result);
    *drained = self->drained && !tls_pending(self);
    return result;
}

bool tls_pending(const Tls *self) {
    return self->in.begin < self->in.end || SSL_pending(self->ssl);
}

static bool verify_server_name(SSL *ssl, const char *name) {
    X509_VERIFY_PARAM *checks = SSL_get0_param(ssl);
    X509_VERIFY_PARAM_set_hostflags(checks, X509_CHECK_FLAG_NO_PARTIAL_WILDCARDS);
    if (!name || !*name || *name == '.') /* OpenSSL would accept any name, or any subdomain */
        return false;
    return X509_VERIFY_PARAM_set1_ip_asc(checks, name) ||
           (X509_VERIFY_PARAM_set1_host(checks, name, 0) && SSL_set_tlsext_host_name(ssl, name));
}

Tls *tls_new(PyObject *object, int fd, const char *server_name) {
    static BIO_METHOD *method;
    if (!method && (method = BIO_meth_new(BIO_get_new_index() | BIO_TYPE_SOURCE_SINK, "kvorum"))) {
        BIO_meth_set_write(method, bio_write);
        BIO_meth_set_read(method, bio_read);
        BIO_meth_set_ctrl(method, bio_control);
    }
    TlsContext *context = (TlsContext *)object;
    Tls *self = method ? calloc(1, sizeof *self) : NULL;
    BIO *bio = self && (self->ssl = SSL_new(context->context)) ? BIO_new(method) : NULL;
    if (!bio) {
        tls_free(self);
        PyErr_NoMemory();
        return NULL;
    }
    self->fd = fd;
    BIO_set_data(bio, self);
    BIO_set_init(bio, 1);
    SSL_set_bio(self->ssl, bio, bio);
    if (context->is_server) {
        SSL_set_accept_state(self->ssl);
    } else if (verify_server_name(self->ssl, server_name)) {
        SSL_set_connect_state(self->ssl);
    } else {
        tls_free(self);
        self = NULL;
        PyErr_Format(PyExc_ValueError, "invalid server name '%s'", server_name ? server_name : "");
    }
    ERR_clear_error();
    return self;
}

void tls_free(Tls *self) {
    if (self) {
        SSL_free(self->ssl);
        free(self->in.data);
        free(self->out.data);
        free(self);
    }
}

static int no_password(char *buffer, int size, int writing, void *data) { return 0; }

static bool load_authorities(SSL_CTX *context, const char *pem) {
    BIO *bio = BIO_new_mem_buf(pem, -1);
    int loaded = 0;
    for (X509 *one; bio && (one = PEM_read_bio_X509(bio, NULL, no_password, NULL)); X509_free(one))
        loaded += X509_STORE_add_cert(SSL_CTX_get_cert_store(context), one);
    BIO_free(bio);
    if (!loaded || ERR_GET_REASON(ERR_peek_last_error()) != PEM_R_NO_START_LINE)
        return false;
    ERR_clear_error(); /* only the end of the text */
    return true;
}

static bool configure(SSL_CTX *context, bool is_server, const char *ca, const char *identity) {
    SSL_CTX_set_options(context, SSL_OP_NO_COMPRESSION | SSL_OP_NO_RENEGOTIATION |
                                     SSL_OP_NO_TICKET | SSL_OP_CIPHER_SERVER_PREFERENCE);
    /* Without resumption, every connection is verified against the current CA. */
    SSL_CTX_set_session_cache_mode(context, SSL_SESS_CACHE_OFF);
    SSL_CTX_set_num_tickets(context, 0);
    SSL_CTX_set_verify(context, SSL_VERIFY_PEER | SSL_VERIFY_FAIL_IF_NO_PEER_CERT, NULL);
    SSL_CTX_set_default_passwd_cb(context, no_password);
    if (!is_server)
        X509_VERIFY_PARAM_set_flags(SSL_CTX_get0_param(context), X509_V_FLAG_PARTIAL_CHAIN);
    return SSL_CTX_set_min_proto_version(context, TLS1_2_VERSION) &&
           SSL_CTX_set_cipher_list(context, CIPHERS) &&
           SSL_CTX_set_ciphersuites(context, CIPHER_SUITES) &&
           (ca ? load_authorities(context, ca) : SSL_CTX_set_default_verify_paths(context)) &&
           (!identity || (SSL_CTX_use_certificate_chain_file(context, identity) == 1 &&
                          SSL_CTX_use_PrivateKey_file(context, identity, SSL_FILETYPE_PEM) == 1 &&
                          SSL_CTX_check_private_key(context) == 1));
}

static PyObject *context_new(PyTypeObject *type, PyObject *args, PyObject *kwargs) {
    static char *names[] = {"ca", "identity_path", "server_side", NULL};
    const char *ca, *identity;
    int is_server;
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "zz$p", names, &ca, &identity, &is_server))
        return NULL;
    TlsContext *self = (TlsContext *)type->tp_alloc(type, 0);
    if (!self)
        return NULL;
    ERR_clear_error();
    self->is_server = is_server;
    self->context = SSL_CTX_new(is_server ? TLS_server_method() : TLS_client_method());
    if (!self->context || !configure(self->context, is_server, ca, identity)) {
        PyErr_Format(PyExc_ValueError, "invalid TLS files: %s", last_reason());
        Py_CLEAR(self);
    }
    return (PyObject *)self;
}

static void context_dealloc(TlsContext *self) {
    SSL_CTX_free(self->context);
    Py_TYPE(self)->tp_free(self);
}

PyTypeObject TlsContextType = {
    PyVarObject_HEAD_INIT(NULL, 0)
    .tp_name = "kvorum.native._native.TlsContext",
    .tp_basicsize = sizeof(TlsContext),
    .tp_flags = Py_TPFLAGS_DEFAULT,
    .tp_new = context_new,
    .tp_dealloc = (destructor)context_dealloc,
};

const char *tls_library(void) { return OpenSSL_version(OPENSSL_VERSION); }
