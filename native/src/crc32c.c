/* CRC-32C with the CRC instructions of x86-64 and arm64, and carry-less multiplication on x86-64.
 *
 * Polynomials are bit-reflected, as in the instructions: bit 31 is the coefficient of x^0.
 */
#include "crc32c.h"

#include <string.h>

#if defined(__x86_64__)
#include <immintrin.h>
#define CRC_TARGET __attribute__((target("sse4.2")))
#define MIXED_TARGET __attribute__((target("avx,pclmul")))
#define FOLD_TARGET __attribute__((target("sse4.2,avx512f,vpclmulqdq")))
#define STREAM_TARGET __attribute__((target("sse4.2,avx2,vpclmulqdq")))
#define step8(crc, word) ((uint32_t)_mm_crc32_u64(crc, word))
#define step1(crc, byte) _mm_crc32_u8(crc, byte)
#elif defined(__aarch64__) && __BYTE_ORDER__ == __ORDER_LITTLE_ENDIAN__
#include <arm_acle.h>
#ifdef __linux__
#include <sys/auxv.h>
#endif
#ifdef __clang__
#define CRC_TARGET __attribute__((target("crc")))
#else
#define CRC_TARGET __attribute__((target("+crc")))
#endif
#define step8(crc, word) __crc32cd(crc, word)
#define step1(crc, byte) __crc32cb(crc, byte)
#else
#error "the native module needs x86-64 or little-endian arm64"
#endif

#define POLYNOMIAL 0x82F63B78u
#define ONE 0x80000000u
#define LANE_BYTES 1024
#define LINE_BYTES 64
/* Bytes copied before they are checksummed, small enough to stay in the L1 cache. */
#define COPY_BYTES (15 * LANE_BYTES)

/* Multiplies by x^(8 * LANE_BYTES), one table per byte of the factor. */
static uint32_t lane_shift[4][256];

static uint32_t times_x(uint32_t value, unsigned power) {
    while (power--)
        value = (value >> 1) ^ (value & 1 ? POLYNOMIAL : 0);
    return value;
}

static uint32_t multiply(uint32_t a, uint32_t b) {
    uint32_t product = 0;
    for (; a; a <<= 1, b = times_x(b, 1))
        product ^= a & ONE ? b : 0;
    return product;
}

static inline uint32_t skip_lane(uint32_t crc) {
    return lane_shift[0][crc & 255] ^ lane_shift[1][crc >> 8 & 255] ^
           lane_shift[2][crc >> 16 & 255] ^ lane_shift[3][crc >> 24];
}

static inline uint64_t word_at(const uint8_t *data) {
    uint64_t word;
    memcpy(&word, data, sizeof word);
    return word;
}

/* Three independent lanes hide the instruction's latency of three cycles. The hardware prefetcher
 * does not follow lanes that share a page, so each round prefetches the next. */
CRC_TARGET static uint32_t sum_lanes(uint32_t crc, const uint8_t *data, size_t size) {
    for (; size >= 3 * LANE_BYTES; data += 3 * LANE_BYTES, size -= 3 * LANE_BYTES) {
        uint32_t second = 0, third = 0;
        for (const uint8_t *line = data; line < data + LANE_BYTES; line += LINE_BYTES) {
            for (size_t lane = 3; lane < 6; lane++)
                __builtin_prefetch(line + lane * LANE_BYTES);
#pragma GCC unroll 8
            for (size_t at = 0; at < LINE_BYTES; at += 8) {
                crc = step8(crc, word_at(line + at));
                second = step8(second, word_at(line + LANE_BYTES + at));
                third = step8(third, word_at(line + 2 * LANE_BYTES + at));
            }
        }
        crc = skip_lane(skip_lane(crc) ^ second) ^ third;
    }
    for (; size >= 8; data += 8, size -= 8)
        crc = step8(crc, word_at(data));
    for (; size; data++, size--)
        crc = step1(crc, *data);
    return crc;
}

#ifdef MIXED_TARGET
#define MIXED_BYTES (5 * LANE_BYTES)
#define MIXED_SUMS (2 * LINE_BYTES / 16)

static int can_mix;
static uint32_t mixed_low, mixed_high;

/* The CRC instruction and PCLMULQDQ run in different units of a core. So of every five lanes, three
 * are summed as in `sum_lanes`, while the other two are folded as in `fold`.
 *
 * `source` is NULL, or where `data` was just copied from. `data` is then in the cache, so the memory
 * bus is free to prefetch both sides of the next copy. */
MIXED_TARGET static uint32_t sum_mixed(uint32_t crc, const uint8_t *data, size_t size,
                                       const uint8_t *source) {
    const uint8_t *next = data + (source ? COPY_BYTES : MIXED_BYTES);
    const uint8_t *next_source = source ? source + COPY_BYTES : NULL;
    const __m128i factor = _mm_set_epi64x(mixed_high, mixed_low);
    for (; size >= MIXED_BYTES; data += MIXED_BYTES, size -= MIXED_BYTES) {
        uint32_t second = 0, third = 0, rest = 0;
        __m128i sums[MIXED_SUMS] = {0};
        const uint8_t *wide = data + 3 * LANE_BYTES;
        for (const uint8_t *line = data; line < data + LANE_BYTES; line += LINE_BYTES) {
            for (size_t lane = 0; lane < 5; lane++)
                __builtin_prefetch(next + (line - data) + lane * LANE_BYTES, 0, 2);
            for (size_t lane = 0; source && lane < 5; lane++, next_source += LINE_BYTES)
                __builtin_prefetch(next_source, 0, 2);
#pragma GCC unroll 8
            for (size_t at = 0; at < MIXED_SUMS; at++, wide += 16) {
                crc = step8(crc, word_at(line + 8 * at));
                second = step8(second, word_at(line + LANE_BYTES + 8 * at));
                third = step8(third, word_at(line + 2 * LANE_BYTES + 8 * at));
                sums[at] = _mm_clmulepi64_si128(sums[at], factor, 0x00) ^
                           _mm_clmulepi64_si128(sums[at], factor, 0x11) ^
                           _mm_loadu_si128((const __m128i *)wide);
            }
        }
#pragma GCC unroll 8
        for (size_t at = 0; at < MIXED_SUMS; at++)
            rest = step8(step8(rest, (uint64_t)sums[at][0]), (uint64_t)sums[at][1]);
        crc = skip_lane(skip_lane(crc) ^ second) ^ third;
        crc = skip_lane(skip_lane(crc)) ^ rest;
        next += MIXED_BYTES;
    }
    return sum_lanes(crc, data, size);
}
#endif

static uint32_t sum(uint32_t crc, const uint8_t *data, size_t size, const uint8_t *source) {
#ifdef MIXED_TARGET
    if (can_mix && size >= MIXED_BYTES)
        return sum_mixed(crc, data, size, source);
#endif
    return sum_lanes(crc, data, size);
}

#if defined(FOLD_TARGET) && !defined(KVORUM_NO_FOLD)
#define FOLD_BYTES 256
#define FOLD_BYTES_MIN 1024

/* A smaller buffer is likely to be read from the cache. */
#define STREAM_BYTES_MIN (2 << 20)

static int can_fold, can_stream, streams_copies;
static uint32_t fold_low, fold_high;

/* Reduces `size` bytes, a multiple of FOLD_BYTES, to FOLD_BYTES that have the same remainder:
 * each step multiplies the accumulators by x^(8 * FOLD_BYTES) and adds the next bytes. Stores the
 * bytes to `target` on the way, unless it is NULL. */
FOLD_TARGET static inline __attribute__((always_inline)) uint32_t
fold(uint32_t crc, uint8_t *target, const uint8_t *data, size_t size) {
    const __m512i factor = _mm512_broadcast_i32x4(_mm_set_epi64x(fold_high, fold_low));
    __m512i sums[4];
    for (int i = 0; i < 4; i++) {
        sums[i] = _mm512_loadu_si512(data + 64 * i);
        if (target)
            _mm512_storeu_si512(target + 64 * i, sums[i]);
    }
    sums[0] = _mm512_xor_si512(sums[0], _mm512_maskz_set1_epi32(1, (int)crc));
    for (size_t at = FOLD_BYTES; at < size; at += FOLD_BYTES) {
        __m512i next[4];
        for (int i = 0; i < 4; i++)
            next[i] = _mm512_loadu_si512(data + at + 64 * i);
        for (int i = 0; i < 4; i++) {
            if (target)
                _mm512_storeu_si512(target + at + 64 * i, next[i]);
            sums[i] = _mm512_ternarylogic_epi64(_mm512_clmulepi64_epi128(sums[i], factor, 0x00),
                                                _mm512_clmulepi64_epi128(sums[i], factor, 0x11),
                                                next[i], 0x96 /* a ^ b ^ c */);
        }
    }
    uint8_t folded[FOLD_BYTES];
    for (int i = 0; i < 4; i++)
        _mm512_storeu_si512(folded + 64 * i, sums[i]);
    return sum_lanes(0, folded, FOLD_BYTES);
}

FOLD_TARGET static uint32_t sum_folded(uint32_t crc, const uint8_t *data, size_t size) {
    return fold(crc, NULL, data, size);
}

FOLD_TARGET __attribute__((nonnull)) static uint32_t
copy_folded(uint32_t crc, uint8_t *target, const uint8_t *data, size_t size) {
    return fold(crc, target, data, size);
}

/* `fold` for large buffers, without AVX-512. Unlike `sum_mixed`, it reads memory in order. Its
 * non-temporal stores do not read the target first, which makes a copy twice as fast on Zen 3, and
 * 1.4 times as fast as `fold` on Zen 5. `target` is NULL or starts a cache line. */
STREAM_TARGET static inline __attribute__((always_inline)) uint32_t
stream(uint32_t crc, uint8_t *target, const uint8_t *data, size_t size) {
    const __m256i factor = _mm256_broadcastsi128_si256(_mm_set_epi64x(fold_high, fold_low));
    __m256i sums[FOLD_BYTES / 32];
    for (size_t i = 0; i < FOLD_BYTES / 32; i++) {
        sums[i] = _mm256_loadu_si256((const __m256i *)data + i);
        if (target)
            _mm256_stream_si256((__m256i *)target + i, sums[i]);
    }
    sums[0] ^= _mm256_set_epi64x(0, 0, 0, crc);
    for (size_t at = FOLD_BYTES; at < size; at += FOLD_BYTES) {
#pragma GCC unroll 8
        for (size_t i = 0; i < FOLD_BYTES / 32; i++) {
            __m256i next = _mm256_loadu_si256((const __m256i *)(data + at) + i);
            if (target)
                _mm256_stream_si256((__m256i *)(target + at) + i, next);
            sums[i] = _mm256_clmulepi64_epi128(sums[i], factor, 0x00) ^
                      _mm256_clmulepi64_epi128(sums[i], factor, 0x11) ^ next;
        }
    }
    if (target)
        _mm_sfence(); /* before another thread or a device reads it */
    uint8_t folded[FOLD_BYTES];
    memcpy(folded, sums, FOLD_BYTES);
    return sum_lanes(0, folded, FOLD_BYTES);
}

STREAM_TARGET static uint32_t sum_streamed(uint32_t crc, const uint8_t *data, size_t size) {
    return stream(crc, NULL, data, size);
}

STREAM_TARGET __attribute__((nonnull)) static uint32_t
copy_streamed(uint32_t crc, uint8_t *target, const uint8_t *data, size_t size) {
    return stream(crc, target, data, size);
}

static size_t foldable(size_t size) {
    return can_fold && size >= FOLD_BYTES_MIN ? size - size % FOLD_BYTES : 0;
}
#endif

uint32_t crc32c(uint32_t crc, const void *data, size_t size) {
    size_t done = 0;
    crc = ~crc;
#ifdef FOLD_BYTES
    if ((done = foldable(size))) {
        crc = sum_folded(crc, data, done);
    } else if (can_stream && size >= STREAM_BYTES_MIN) {
        done = size - size % FOLD_BYTES;
        crc = sum_streamed(crc, data, done);
    }
#endif
    return ~sum(crc, (const uint8_t *)data + done, size - done, NULL);
}

uint32_t crc32c_copy(uint32_t crc, void *target, const void *source, size_t size) {
    size_t done = 0;
    crc = ~crc;
#ifdef FOLD_BYTES
    if (streams_copies && size >= STREAM_BYTES_MIN) {
        size_t head = -(uintptr_t)target % LINE_BYTES;
        memmove(target, source, head);
        crc = sum_lanes(crc, target, head);
        done = size - (size - head) % FOLD_BYTES;
        crc = copy_streamed(crc, (uint8_t *)target + head, (const uint8_t *)source + head,
                            done - head);
    } else if ((done = foldable(size))) {
        crc = copy_folded(crc, target, source, done);
    }
#endif
    for (; done < size; done += COPY_BYTES) {
        size_t piece = size - done < COPY_BYTES ? size - done : COPY_BYTES;
        memmove((uint8_t *)target + done, (const uint8_t *)source + done, piece);
        crc = sum(crc, (uint8_t *)target + done, piece, (const uint8_t *)source + done);
    }
    return ~crc;
}

const char *crc32c_init(void) {
    uint32_t lane = times_x(ONE, 8 * LANE_BYTES);
    for (unsigned byte = 0; byte < 4; byte++)
        for (uint32_t value = 0; value < 256; value++)
            lane_shift[byte][value] = multiply(value << 8 * byte, lane);
#if defined(__x86_64__)
    /* A 64 x 32 bit carry-less product of reflected values has an extra factor of x^33. */
    mixed_low = times_x(ONE, 8 * 16 * MIXED_SUMS + 64 - 33);
    mixed_high = times_x(ONE, 8 * 16 * MIXED_SUMS - 33);
    can_mix = __builtin_cpu_supports("avx") && __builtin_cpu_supports("pclmul");
#ifdef FOLD_BYTES
    fold_low = times_x(ONE, 8 * FOLD_BYTES + 64 - 33);
    fold_high = times_x(ONE, 8 * FOLD_BYTES - 33);
    can_fold = __builtin_cpu_supports("avx512f") && __builtin_cpu_supports("vpclmulqdq");
    can_stream = __builtin_cpu_supports("avx2") && __builtin_cpu_supports("vpclmulqdq");
    /* The gain over `fold` is known only for AMD's CPUs. */
    streams_copies = can_stream && (!can_fold || __builtin_cpu_is("amd"));
    if (can_fold)
        return "VPCLMULQDQ";
#endif
    return __builtin_cpu_supports("sse4.2") ? "SSE4.2" : NULL;
#elif defined(__linux__)
    return getauxval(AT_HWCAP) & HWCAP_CRC32 ? "ARMv8 CRC32" : NULL;
#else
    return "ARMv8 CRC32";
#endif
}
