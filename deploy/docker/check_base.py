"""Fails the image's build unless its base has an optimized CPython and a recent OpenSSL."""

import ssl
import sys
import sysconfig

OPENSSL_MIN = (3, 5)
BUILD_FLAGS = ("--enable-optimizations", "--with-lto")

if ssl.OPENSSL_VERSION_INFO[:2] < OPENSSL_MIN:
    expected = ".".join(map(str, OPENSSL_MIN))
    sys.exit(f"the base has {ssl.OPENSSL_VERSION}: expected OpenSSL {expected} or newer")
for flag in BUILD_FLAGS:
    if flag not in (sysconfig.get_config_var("CONFIG_ARGS") or ""):
        sys.exit(f"the base's Python was built without {flag}")
