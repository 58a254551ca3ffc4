//! Back end of vhost-user-blk.
