version: v2
modules:
  - path: .
    excludes: [standard] # gRPC chose their names
lint:
  use:
    - STANDARD
    - COMMENTS
  ignore_only: # EdgeService.Fill streams the messages of replication, to share their receiver
    RPC_REQUEST_RESPONSE_UNIQUE: [kvorum/v1/edge.proto, kvorum/v1/replication.proto]
    RPC_RESPONSE_STANDARD_NAME: [kvorum/v1/edge.proto]
breaking:
  use:
    - FILE
    - ENUM_VALUE_NO_DELETE_UNLESS_NUMBER_RESERVED
    - FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED
  ignore_only: # the last release needs none of the reserved numbers
    FIELD_NO_DELETE: [kvorum/v1/host.proto, kvorum/v1/replication.proto, kvorum/v1/shard.proto]
