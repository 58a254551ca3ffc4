//! Calls of remote mirrors and standbys, on their way from any reactor to that of the member's pool.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::{Arc, Mutex, PoisonError};

use basalt_ids::{Epoch, ReplicaId, VolumeId};
use basalt_nvmf_target::{Answer, Answered, CallHandler};
use basalt_reactor::Handle;
use basalt_replica_wire::{
    Call, CallError, ForwardCall, Renewal, Reply, Responder, decode_call, encode_answer,
};
use futures::StreamExt;
use futures::channel::mpsc;

use crate::exporter::ForwardHandler;

/// Limit of the running calls to one replica, and of the waiting ones. A call beyond it fails.
const CALLS_MAX: usize = 256;

/// All replicas that the node exports. Each is kept alive by its own queue of calls.
pub(super) type Responders = RefCell<BTreeMap<VolumeId, (ReplicaId, Weak<dyn Responder>)>>;

/// Queue of calls. Its task ends with the subsystem that holds it.
pub(super) struct CallQueue(Mutex<mpsc::Sender<(Epoch, Vec<u8>, Answered)>>);

impl CallQueue {
    /// Starts a task that has `responder` answer the calls of mirrors, and `forwarded` those of standbys.
    /// Shared renewals are answered by `all`.
    pub(super) fn start(
        handle: &Handle,
        responder: Rc<dyn Responder>,
        forwarded: ForwardHandler,
        all: Rc<Responders>,
    ) -> Arc<Self> {
        let (sender, calls) = mpsc::channel::<(Epoch, Vec<u8>, Answered)>(CALLS_MAX);
        drop(handle.spawn(calls.for_each_concurrent(CALLS_MAX, move |(epoch, call, answered)| {
            let (responder, forwarded, all) = (Rc::clone(&responder), Rc::clone(&forwarded), Rc::clone(&all));
            async move {
                if let Ok(call) = ForwardCall::decode(&call) {
                    return answered(Answer { bytes: forwarded(epoch, call).await.encode(), device: None });
                }
                if let Ok(renewals) = Renewal::decode(&call) {
                    return answered(Answer {
                        bytes: encode_answer(&renew(&all, &renewals).await),
                        device: None,
                    });
                }
                let failed = |error| Answer { bytes: encode_answer(&Err(error)), device: None };
                answered(answer(&*responder, epoch, &call).await.unwrap_or_else(failed));
            }
        })));
        Arc::new(Self(Mutex::new(sender)))
    }
}

impl CallHandler for CallQueue {
    fn call(&self, epoch: Epoch, call: Vec<u8>, answered: Answered) {
        let sent = self.0.lock().unwrap_or_else(PoisonError::into_inner).try_send((epoch, call, answered));
        // A call that is dropped fails.
        drop(sent);
    }
}

/// Succeeds if every replica grants its lease.
async fn renew(all: &Responders, renewals: &[Renewal]) -> Result<Reply, CallError> {
    for Renewal { volume, replica, session } in renewals {
        let found =
            all.borrow().get(volume).filter(|(id, _)| id == replica).and_then(|(_, weak)| weak.upgrade());
        if found.ok_or(CallError::NoSession)?.call(*session, Call::Lease).await != Ok(Reply::Done) {
            return Err(CallError::NoSession);
        }
    }
    Ok(Reply::Done)
}

/// Answers a call of an association that was opened at `epoch`.
async fn answer(responder: &dyn Responder, epoch: Epoch, call: &[u8]) -> Result<Answer, CallError> {
    let (session, call) = decode_call(call).map_err(|error| CallError::Failed(error.to_string()))?;
    if session.epoch != epoch {
        return Err(CallError::NoSession);
    }
    let reply = responder.call(session, call).await?;
    let device = matches!(reply, Reply::Raised(_)).then(|| responder.device(session)).transpose()?;
    Ok(Answer { bytes: encode_answer(&Ok(reply)), device })
}

#[cfg(test)]
mod tests {
    use basalt_bdev::BlockDevice;
    use basalt_replica_wire::{LocalFuture, Session};
    use futures::FutureExt;

    use super::*;

    /// Replica that knows only this session.
    struct Open(Session);

    impl Responder for Open {
        fn call(&self, session: Session, call: Call) -> LocalFuture<Result<Reply, CallError>> {
            let is_granted = (session, call) == (self.0, Call::Lease);
            Box::pin(std::future::ready(is_granted.then_some(Reply::Done).ok_or(CallError::NotReady)))
        }

        fn device(&self, _: Session) -> Result<Arc<dyn BlockDevice>, CallError> {
            Err(CallError::NoSession)
        }
    }

    #[test]
    fn shared_renewals_succeed_only_if_each_replica_grants_its_own() {
        let [first, second, unknown] = [1, 2, 3].map(|number| Renewal {
            volume: VolumeId::from_bytes([number; 16]),
            replica: ReplicaId(1),
            session: Session { epoch: Epoch::default(), mirror: number.into(), number: 1 },
        });
        let replicas = [first, second].map(|own| (own, Rc::new(Open(own.session)) as Rc<dyn Responder>));
        let all =
            replicas.each_ref().map(|(own, responder)| (own.volume, (own.replica, Rc::downgrade(responder))));
        let all = Responders::new(all.into());
        let answer = |middle| renew(&all, &[first, middle, first]).now_or_never().unwrap();
        assert_eq!(answer(second), Ok(Reply::Done));
        for wrong in [
            unknown,
            Renewal { session: first.session, ..second },
            Renewal { replica: ReplicaId(2), ..second },
        ] {
            assert_eq!(answer(wrong), Err(CallError::NoSession));
        }
    }
}
