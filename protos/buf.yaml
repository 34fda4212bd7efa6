# The rules that `make proto-check` applies. See https://buf.build/docs/lint/rules.
version: v2
lint:
  use:
    - STANDARD
    # Every message, field, enum value and RPC must have a comment.
    - COMMENTS
  except:
    # Service names have no suffix (kvapi.v1.KV), and external tools rely on those names.
    - SERVICE_SUFFIX
breaking:
  use:
    # Keep the generated code compatible, not only the wire format.
    - FILE
  except:
    # Numbers that were reserved for future fields may be assigned later.
    - RESERVED_MESSAGE_NO_DELETE
  ignore:
    # No release has served this file's earlier definitions.
    - kvapi/v1/two_phase_commit.proto
