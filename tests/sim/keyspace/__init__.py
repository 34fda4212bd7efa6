"""The clients and the checker of a keyspace, which the simulator and the nemesis share."""
