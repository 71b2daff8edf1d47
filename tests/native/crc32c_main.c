/* Compares native/src/crc32c.c with a bitwise CRC-32C, and prints the instructions that it used. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "crc32c.h"

#define SMALL_BYTES 40000
#define LARGE_BYTES (2 << 20) /* from here on, some CPUs copy with non-temporal stores */

static uint8_t data[LARGE_BYTES + 1000], copy[sizeof data + 64];
static uint32_t expected[sizeof data + 1];

static int is_right(size_t size, size_t target_offset) {
    size_t begin = size % 64;
    uint32_t before = expected[begin], after = expected[begin + size];
    uint8_t *target = copy + target_offset;
    memset(target, 0, size + 1);
    return crc32c(before, data + begin, size) == after &&
           crc32c_copy(before, target, data + begin, size) == after &&
           !memcmp(target, data + begin, size) && !target[size];
}

int main(void) {
    const char *instructions = crc32c_init();
    for (size_t at = 0; at < sizeof data; at++) {
        uint32_t crc = ~expected[at] ^ (data[at] = (uint8_t)rand());
        for (int bit = 0; bit < 8; bit++)
            crc = crc >> 1 ^ (crc & 1 ? 0x82F63B78 : 0);
        expected[at + 1] = ~crc;
    }
    for (size_t size = 0; size < SMALL_BYTES; size += size < 1400 ? 1 : 61)
        if (!is_right(size, 0))
            return printf("mismatch at %zu bytes\n", size), 1;
    for (size_t offset = 0; offset < 64; offset += 3)
        if (!is_right(LARGE_BYTES + 13 * offset, offset))
            return printf("mismatch at the target's offset %zu\n", offset), 1;
    return puts(instructions), crc32c(0, "123456789", 9) != 0xE3069283;
}
