//! Protection domain, completion queue and shared receive queue of libibverbs.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::{CStr, c_void};
use std::mem::ManuallyDrop;
use std::os::fd::BorrowedFd;
use std::ptr;

use basalt_reactor::Handle;

use super::abi::{
    self, NotifyCq, PollCq, Post, ibv_comp_channel, ibv_context, ibv_device_attr, ibv_mr, ibv_qp,
    ibv_recv_wr, ibv_send_wr, ibv_srq_init_attr, ibv_wc,
};
use super::cm_id::link;
use super::library::{Library, Owned, checked};
use super::locked_memory_limit;
use super::readiness::Readiness;
use crate::RdmaError;
use crate::verbs::{Access, Domain, Keys, Sge, Sizes, WorkCompletion};

/// Completions that one call of the library takes.
const BATCH: u8 = 64;

/// Objects of a domain, in the order of their destruction.
pub(super) struct SystemDomain {
    pub(super) receives: Option<Owned<c_void>>,
    pub(super) completions: Owned<c_void>,
    readiness: RefCell<Readiness>,
    notifications: Owned<ibv_comp_channel>,
    /// Memory regions by local key, each with the rights of peers.
    regions: RefCell<BTreeMap<u32, (Owned<ibv_mr>, Access)>>,
    pub(super) protection: Owned<c_void>,
    pub(super) device: ibv_device_attr,
    library: &'static Library,
    poll_cq: PollCq,
    notify_cq: NotifyCq,
    post_shared_receive: Option<Post<c_void, ibv_recv_wr>>,
    pub(super) post_receive: Post<ibv_qp, ibv_recv_wr>,
    pub(super) post_send: Post<ibv_qp, ibv_send_wr>,
    /// True from a request for a notification until that is read.
    armed: Cell<bool>,
    chain: RefCell<Vec<ibv_recv_wr>>,
    polled: RefCell<[ibv_wc; BATCH as usize]>,
}

impl SystemDomain {
    /// Opens a domain.
    ///
    /// # Safety
    /// `context` outlives it.
    pub(super) unsafe fn open(
        handle: &Handle,
        library: &'static Library,
        context: *mut ibv_context,
        wanted: Sizes,
    ) -> Result<(Self, Sizes), RdmaError> {
        let unsupported = RdmaError::Broken("the RDMA device lacks a verb of the data path");
        // SAFETY: the context is alive. Each object is checked before its use, and gets its own destructor.
        unsafe {
            let mut device = ibv_device_attr::default();
            checked((library.ibv_query_device)(context, &raw mut device), "cannot query the RDMA device")?;
            let mut sizes = Sizes {
                completions: wanted.completions.min(device.max_cqe),
                receives: wanted.receives.min(device.max_srq_wr),
                sends: wanted.sends.min(device.max_qp_wr),
            };
            let raw = (library.ibv_alloc_pd)(context);
            let protection = Owned::new(raw, library.ibv_dealloc_pd, "cannot create a protection domain")?;
            // Intel's E810 has none. A provider may also lack one that its device announces.
            let mut attributes =
                ibv_srq_init_attr { max_wr: sizes.receives, max_sge: 1, ..Default::default() };
            let receives =
                (sizes.receives > 0).then(|| (library.ibv_create_srq)(protection.raw, &raw mut attributes));
            // A lack of locked memory is no lack of the card: queues of their own would need more of it.
            let lacks_memory = std::io::Error::last_os_error().kind() == std::io::ErrorKind::OutOfMemory;
            let receives = receives.and_then(|raw| {
                let created =
                    Owned::new(raw, library.ibv_destroy_srq, "cannot create a shared receive queue");
                match created {
                    Err(error) if !lacks_memory => {
                        tracing::info!(%error, "no shared receive queue; each queue pair gets its own");
                        None
                    }
                    created => Some(created),
                }
            });
            let receives = receives.transpose()?;
            if receives.is_none() {
                let completions = (Sizes::UNSHARED_FACTOR * wanted.completions).min(device.max_cqe);
                sizes = Sizes { completions, receives: 0, ..sizes };
            }
            let raw = (library.ibv_create_comp_channel)(context);
            let notifications =
                Owned::new(raw, library.ibv_destroy_comp_channel, "cannot create a completion channel")?;
            let readiness = Readiness::new(handle, BorrowedFd::borrow_raw((*raw).fd))?;
            let raw =
                (library.ibv_create_cq)(context, sizes.completions.cast_signed(), ptr::null_mut(), raw, 0);
            let completions = Owned::new(raw, library.ibv_destroy_cq, "cannot create a completion queue")?;
            let domain = Self {
                poll_cq: (*context).poll_cq.ok_or(unsupported)?,
                notify_cq: (*context).req_notify_cq.ok_or(unsupported)?,
                post_shared_receive: (*context).post_srq_recv,
                post_receive: (*context).post_recv.ok_or(unsupported)?,
                post_send: (*context).post_send.ok_or(unsupported)?,
                receives,
                completions,
                readiness: RefCell::new(readiness),
                notifications,
                regions: RefCell::default(),
                protection,
                device,
                library,
                armed: Cell::new(false),
                chain: RefCell::default(),
                polled: RefCell::new([ibv_wc::default(); BATCH as usize]),
            };
            Ok((domain, sizes))
        }
    }

    /// Requests a notification, unless one is requested. The last one is read only now, so a busy reactor
    /// makes no system call.
    fn arm(&self) -> Result<(), RdmaError> {
        let mut readiness = self.readiness.borrow_mut();
        if readiness.is_ready() {
            readiness.clear();
            let (mut queue, mut context) = (ptr::null_mut(), ptr::null_mut());
            // SAFETY: the channel is alive, and names this domain's queue. One request gives one event
            // (ibv_req_notify_cq(3)).
            unsafe {
                if (self.library.ibv_get_cq_event)(self.notifications.raw, &raw mut queue, &raw mut context)
                    == 0
                {
                    (self.library.ibv_ack_cq_events)(queue, 1);
                    self.armed.set(false);
                }
            }
        }
        if self.armed.replace(true) {
            return Ok(());
        }
        // SAFETY: the queue is alive.
        checked(unsafe { (self.notify_cq)(self.completions.raw, 0) }, "cannot arm the completion queue")
    }

    /// Posts receives to `queue` with its verb.
    ///
    /// # Safety
    /// The queue is alive, and the caller answers for the memory.
    pub(super) unsafe fn post_chain<Queue>(
        &self,
        post: Post<Queue, ibv_recv_wr>,
        queue: *mut Queue,
        receives: &[(u64, Sge)],
    ) -> Result<(), RdmaError> {
        let mut chain = self.chain.borrow_mut();
        chain.clear();
        chain.extend(receives.iter().map(|(id, sge)| ibv_recv_wr {
            wr_id: *id,
            next: ptr::null_mut(),
            sg_list: sge,
            num_sge: 1,
        }));
        let first = link(&mut chain, |receive| &mut receive.next);
        // SAFETY: the caller's contract. Chain and elements outlive the call.
        checked(unsafe { post(queue, first, &mut ptr::null_mut()) }, "cannot post a receive")
    }

    fn translate(&self, raw: &ibv_wc) -> WorkCompletion {
        let result = match raw.status {
            abi::IBV_WC_SUCCESS => Ok(raw.byte_len),
            abi::IBV_WC_WR_FLUSH_ERR => Err(RdmaError::Closed),
            status => {
                // SAFETY: the library has a static string for every number, and is never unloaded.
                let words = unsafe { CStr::from_ptr((self.library.ibv_wc_status_str)(status)) };
                Err(RdmaError::Broken(words.to_str().unwrap_or("a work request failed")))
            }
        };
        WorkCompletion { id: raw.wr_id, queue_pair: raw.qp_num, result }
    }
}

impl Domain for SystemDomain {
    unsafe fn register(&self, start: *mut u8, len: usize, access: Access) -> Result<Keys, RdmaError> {
        // Remote writing needs local writing, and local reading is always allowed (ibv_reg_mr(3)).
        let flags = match access {
            Access::Local => abi::IBV_ACCESS_LOCAL_WRITE,
            Access::Sink => abi::IBV_ACCESS_LOCAL_WRITE | abi::IBV_ACCESS_REMOTE_WRITE,
            Access::Source => abi::IBV_ACCESS_REMOTE_READ,
        };
        let explain = |error| match (error, locked_memory_limit()) {
            (RdmaError::Failed { errno: libc::ENOMEM, .. }, Some(limit_bytes)) => {
                RdmaError::LockedMemory { limit_bytes }
            }
            _ => error,
        };
        // SAFETY: the caller answers for the memory. The region is checked before its use.
        unsafe {
            let raw = (self.library.ibv_reg_mr)(self.protection.raw, start, len, flags);
            let region =
                Owned::new(raw, self.library.ibv_dereg_mr, "cannot register memory").map_err(explain)?;
            self.regions.borrow_mut().insert((*raw).lkey, (region, access));
            Ok(Keys { local: (*raw).lkey, remote: (*raw).rkey })
        }
    }

    fn deregister(&self, keys: Keys) {
        let removed = self.regions.borrow_mut().remove(&keys.local);
        let Some((region, Access::Sink | Access::Source)) = removed else { return };
        // SAFETY: the region is registered, and its destructor does not run.
        let errno = unsafe { (self.library.ibv_dereg_mr)(ManuallyDrop::new(region).raw) };
        // EIO: the device was removed, and the kernel has destroyed its objects (`verbs_is_destroy_err` in
        // rdma-core's libibverbs/cmd_write.h).
        if errno != 0 && errno != libc::EIO {
            tracing::error!(errno, "memory stays open to an RDMA peer; the process ends before it is reused");
            std::process::abort();
        }
    }

    unsafe fn post_receives(&self, receives: &[(u64, Sge)]) -> Result<(), RdmaError> {
        let (Some(post), Some(queue)) = (self.post_shared_receive, &self.receives) else {
            return Err(RdmaError::Broken("the RDMA device has no shared receive queue"));
        };
        // SAFETY: the queue is alive, and the caller answers for the memory.
        unsafe { self.post_chain(post, queue.raw, receives) }
    }

    fn poll(&self, completions: &mut Vec<WorkCompletion>, arm: bool) -> Result<(), RdmaError> {
        // Arming comes first: a completion in between would wake nobody.
        let armed = if arm { self.arm() } else { Ok(()) };
        let mut polled = self.polled.borrow_mut();
        loop {
            // SAFETY: the queue is alive, and the array has that many entries.
            let count = unsafe { (self.poll_cq)(self.completions.raw, BATCH.into(), polled.as_mut_ptr()) };
            let count =
                usize::try_from(count).map_err(|_| RdmaError::Broken("the completion queue failed"))?;
            completions.extend(polled[..count].iter().map(|raw| self.translate(raw)));
            if count < polled.len() {
                return armed;
            }
        }
    }
}
