//! Remote replica as a block device, over NVMe/TCP (docs/replication-protocol.md).
