"""Serialization of bulk-plane frames, shared by client and node. Does no I/O.

A frame is a 64-byte header, a body that describes items, and their payload. Each body has a
`pack_*` and a `parse_*` function, and `pack_frame` prepends the header. A receiver calls
`parse_header`, reads the body, calls `check_body`, and then the opcode's parser.

For any input, parsers return a value or raise a `KvorumError`, and allocate in proportion to the
input. Packers trust their caller and raise `struct.error` for values that do not fit. Numbers are
little-endian. See docs/reference/wire.md and `tests/vectors/wire.json`.
"""

from kvorum.v1.bulk.errors import pack_error, parse_error
from kvorum.v1.bulk.fast_responses import (
    answer_bytes,
    parse_lookup_result_fast,
    parse_parts_fast,
    parse_results_fast,
)
from kvorum.v1.bulk.header import (
    CALLS,
    DESCRIBE,
    FATAL,
    FDS,
    HEADER_BYTES,
    LAST,
    LOCATE,
    MAGIC,
    MODE,
    MODE_SHIFT,
    QUIET,
    REPLY,
    TRAILER,
    VERSION,
    Flag,
    Header,
    Opcode,
    check_body,
    check_payload,
    pack_frame,
    pack_plain,
    parse_header,
)
from kvorum.v1.bulk.reads import (
    BlockState,
    GetItem,
    LookupResult,
    Part,
    Parts,
    ReadArgs,
    UniformParts,
    pack_found,
    pack_lookup,
    pack_parts,
    pack_read,
    pack_verdicts,
    parse_found,
    parse_lookup,
    parse_parts,
    parse_read,
    parse_uniform_parts,
    parse_verdicts,
)
from kvorum.v1.bulk.session import (
    ARENA_HEAD_BYTES,
    Auth,
    AuthResult,
    OpenArgs,
    ViewLease,
    pack_auth,
    pack_open,
    pack_release,
    pack_stage,
    pack_welcome,
    parse_auth,
    parse_open,
    parse_release,
    parse_stage,
    parse_welcome,
)
from kvorum.v1.bulk.shm_locations import (
    PLACES_BYTES_MAX,
    Locations,
    pack_places,
    parse_places,
    places_bytes,
)
from kvorum.v1.bulk.writes import (
    IF_ABSENT,
    IF_GROUP,
    OVERWRITE,
    REFUSED,
    PutArgs,
    PutItem,
    PutResult,
    pack_put,
    pack_results,
    parse_put,
    parse_results,
)

# Names of release 0.1.0.
Found = LookupResult
Opening = OpenArgs
Places = Locations
Reading = ReadArgs
Same = UniformParts
Storing = PutArgs
Welcome = AuthResult
parse_same = parse_uniform_parts
usual_found = parse_lookup_result_fast
usual_parts = parse_parts_fast
usual_results = parse_results_fast

__all__ = [
    "ARENA_HEAD_BYTES",
    "CALLS",
    "DESCRIBE",
    "FATAL",
    "FDS",
    "HEADER_BYTES",
    "IF_ABSENT",
    "IF_GROUP",
    "LAST",
    "LOCATE",
    "MAGIC",
    "MODE",
    "MODE_SHIFT",
    "OVERWRITE",
    "PLACES_BYTES_MAX",
    "QUIET",
    "REFUSED",
    "REPLY",
    "TRAILER",
    "VERSION",
    "Auth",
    "AuthResult",
    "BlockState",
    "Flag",
    "Found",
    "GetItem",
    "Header",
    "Locations",
    "LookupResult",
    "Opcode",
    "OpenArgs",
    "Opening",
    "Part",
    "Parts",
    "Places",
    "PutArgs",
    "PutItem",
    "PutResult",
    "ReadArgs",
    "Reading",
    "Same",
    "Storing",
    "UniformParts",
    "ViewLease",
    "Welcome",
    "answer_bytes",
    "check_body",
    "check_payload",
    "pack_auth",
    "pack_error",
    "pack_found",
    "pack_frame",
    "pack_lookup",
    "pack_open",
    "pack_parts",
    "pack_places",
    "pack_plain",
    "pack_put",
    "pack_read",
    "pack_release",
    "pack_results",
    "pack_stage",
    "pack_verdicts",
    "pack_welcome",
    "parse_auth",
    "parse_error",
    "parse_found",
    "parse_header",
    "parse_lookup",
    "parse_lookup_result_fast",
    "parse_open",
    "parse_parts",
    "parse_parts_fast",
    "parse_places",
    "parse_put",
    "parse_read",
    "parse_release",
    "parse_results",
    "parse_results_fast",
    "parse_same",
    "parse_stage",
    "parse_uniform_parts",
    "parse_verdicts",
    "parse_welcome",
    "places_bytes",
    "usual_found",
    "usual_parts",
    "usual_results",
]
