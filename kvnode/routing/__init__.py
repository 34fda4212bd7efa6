"""Maps keys to shards, and serves each request on a local replica or forwards it to another node."""
