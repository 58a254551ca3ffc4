//! Member side of replication: fence, lease and member record of one replica (docs/replication-protocol.md).
