"""A shard's replica on one node, which combines Raft, the pending eventual writes and the state machine."""
