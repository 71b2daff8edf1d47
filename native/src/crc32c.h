/* CRC-32C (RFC 3720) with the CPU's instructions. Independent of Python. */
#ifndef KVORUM_CRC32C_H
#define KVORUM_CRC32C_H

#include <stddef.h>
#include <stdint.h>

/* Selects the instructions to use and returns their name, or NULL if the CPU has none. */
const char *crc32c_init(void);

/* Returns the checksum of `data`, continuing from `crc`, which is 0 at the start. */
uint32_t crc32c(uint32_t crc, const void *data, size_t size);

/* Copies, and returns the checksum of what was written even if `source` changes meanwhile. */
uint32_t crc32c_copy(uint32_t crc, void *target, const void *source, size_t size);

#endif
