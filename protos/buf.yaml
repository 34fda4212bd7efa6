# The rules that `make check` applies. See https://buf.build/docs/lint/rules.
version: v2
lint:
  use:
    - STANDARD
    # Every message, field, enum value and RPC must have a comment.
    - COMMENTS
  except:
    # Service names have no suffix (kvapi.v1.KV), and external tools rely on those names.
    - SERVICE_SUFFIX
  ignore_only:
    # etcd's JSON encoding uses the names of fields and enum values, so they must be etcd's.
    ENUM_VALUE_PREFIX: [kvapi/v1/etcd.proto]
    ENUM_ZERO_VALUE_SUFFIX: [kvapi/v1/etcd.proto]
    FIELD_LOWER_SNAKE_CASE: [kvapi/v1/etcd.proto]
    # These methods differ only in their access policy and their admission.
    RPC_REQUEST_RESPONSE_UNIQUE: [kvapi/v1/keyspaces.proto]
    # The messages of Members.Split are named after one step of a split.
    RPC_REQUEST_STANDARD_NAME: [kvapi/v1/keyspaces.proto, kvapi/v1/members.proto]
    RPC_RESPONSE_STANDARD_NAME: [kvapi/v1/keyspaces.proto, kvapi/v1/members.proto]
breaking:
  use:
    # Keep the generated code compatible, not only the wire format.
    - FILE
    - FIELD_NO_DELETE_UNLESS_NAME_RESERVED
    - FIELD_NO_DELETE_UNLESS_NUMBER_RESERVED
  except:
    # Numbers that were reserved for future fields may be assigned later.
    - RESERVED_MESSAGE_NO_DELETE
    # These rules also reject setting an option for the first time, so
    # tests/lint/test_house_rules.py checks the values instead.
    - FILE_SAME_GO_PACKAGE
    - FILE_SAME_JAVA_MULTIPLE_FILES
    - FILE_SAME_JAVA_PACKAGE
  ignore_only:
    # Only nodes use these messages, so a field may be deleted if its name and number are reserved.
    FIELD_NO_DELETE:
      - kvapi/v1/failure_detection.proto
      - kvapi/v1/gossip.proto
      - kvapi/v1/members.proto
      - kvapi/v1/message.proto
      - kvapi/v1/replication.proto
  ignore:
    # No release has served this file's earlier definitions.
    - kvapi/v1/two_phase_commit.proto
