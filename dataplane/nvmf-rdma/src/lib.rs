//! NVMe over RDMA: target and host.
