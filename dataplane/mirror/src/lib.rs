//! Mirror: the block device that writes all replicas of a volume (docs/replication-protocol.md).
