"""Two-phase commit across shards: locks, and the state machines of the coordinator and the participants."""
