"""Orders the work of a node by its cost and its flow, and shares limits among flows (ADR 41)."""
