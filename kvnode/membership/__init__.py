"""Who belongs to the cluster, and which shards this node holds: what the map says, made true."""
