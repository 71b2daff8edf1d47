/* Compares native/src/crc32c.c with a bitwise CRC-32C, and prints the instructions that it used. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "crc32c.h"

static uint8_t data[40000], copy[40001];
static uint32_t expected[sizeof data + 1];

int main(void) {
    const char *instructions = crc32c_init();
    for (size_t at = 0; at < sizeof data; at++) {
        uint32_t crc = ~expected[at] ^ (data[at] = (uint8_t)rand());
        for (int bit = 0; bit < 8; bit++)
            crc = crc >> 1 ^ (crc & 1 ? 0x82F63B78 : 0);
        expected[at + 1] = ~crc;
    }
    for (size_t size = 0; size < sizeof data - 64; size += size < 1400 ? 1 : 61) {
        size_t begin = size % 64;
        uint32_t before = expected[begin], after = expected[begin + size];
        memset(copy, 0, sizeof copy);
        if (crc32c(before, data + begin, size) != after ||
            crc32c_copy(before, copy, data + begin, size) != after ||
            memcmp(copy, data + begin, size) || copy[size])
            return printf("mismatch at %zu bytes\n", size), 1;
    }
    return puts(instructions), crc32c(0, "123456789", 9) != 0xE3069283;
}
