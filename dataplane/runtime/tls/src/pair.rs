//! Secrets that the streams of one shared connection have in common (docs/internals/pair-secrets.md).

use std::cell::{Cell, RefCell};
use std::fmt;
use std::rc::Rc;
use std::task::Waker;

use openssl::ssl::SslRef;
use zeroize::Zeroizing;

/// ALPN list whose only protocol stands for pair secrets and short handshakes.
pub(crate) const PROTOCOLS: &[u8] = b"\x0dbasalt-pair/1";
/// Bytes of a secret's name.
pub(crate) const NAME_BYTES: usize = 16;
/// Most secrets of a connection. A further one replaces the oldest.
const SECRETS_MAX: usize = 32;

/// Bytes that both ends have exported from one TLS handshake: a public name, and then the secret.
#[derive(Clone)]
pub(crate) struct PairSecret(pub(crate) Zeroizing<Vec<u8>>);

impl PairSecret {
    /// Exports the secret of a handshake that has ended; `None` unless both ends have agreed to.
    pub(crate) fn export(ssl: &SslRef) -> Option<Self> {
        ssl.selected_alpn_protocol().filter(|selected| *selected == &PROTOCOLS[1..])?;
        let mut bytes = Zeroizing::new(vec![0; NAME_BYTES + 32]);
        ssl.export_keying_material(&mut bytes, "EXPORTER-basalt-pair", None).ok()?;
        Some(Self(bytes))
    }

    pub(crate) fn name(&self) -> &[u8] {
        &self.0[..NAME_BYTES]
    }

    pub(crate) fn secret(&self) -> &[u8] {
        &self.0[NAME_BYTES..]
    }
}

/// Pair secrets of one end of a shared connection. All its streams get the same value, by
/// [`TlsWire::share`](crate::TlsWire::share). `Debug` shows nothing of it.
#[derive(Default)]
pub struct PairSecrets {
    /// Secrets, the oldest first.
    secrets: RefCell<Vec<PairSecret>>,
    /// True if the last handshake has given no secret. A client's streams do not wait then.
    is_declined: Cell<bool>,
    /// Streams that wait for the [`Lead`], if there is one. Each has one entry.
    waiting: RefCell<Option<Vec<Waker>>>,
    /// Number of leads that have ended.
    leads: Cell<u64>,
}

/// Handshake that a client's stream is to make.
pub(crate) enum Choice {
    Short(PairSecret),
    Full(Option<Lead>),
    Wait,
}

/// Claim of the stream whose TLS handshake the others wait for. Dropping it wakes them.
pub(crate) struct Lead(Rc<PairSecrets>);

impl PairSecrets {
    /// Chooses for a stream that began when `leads` had ended. A stream waits for one lead at most, so that
    /// handshakes which fail do not queue up.
    pub(crate) fn choose(self: &Rc<Self>, leads: u64, waker: &Waker) -> Choice {
        if let Some(secret) = self.secrets.borrow().last() {
            return Choice::Short(secret.clone());
        }
        if self.is_declined.get() || self.leads.get() != leads {
            return Choice::Full(None);
        }
        let mut waiting = self.waiting.borrow_mut();
        let Some(wakers) = waiting.as_mut() else {
            *waiting = Some(Vec::new());
            return Choice::Full(Some(Lead(Rc::clone(self))));
        };
        if !wakers.iter().any(|other| other.will_wake(waker)) {
            wakers.push(waker.clone());
        }
        Choice::Wait
    }

    pub(crate) fn leads(&self) -> u64 {
        self.leads.get()
    }

    pub(crate) fn all(&self) -> Vec<PairSecret> {
        self.secrets.borrow().clone()
    }

    /// Notes the result of a handshake.
    pub(crate) fn keep(&self, secret: Option<PairSecret>) {
        self.is_declined.set(secret.is_none());
        let mut secrets = self.secrets.borrow_mut();
        secrets.extend(secret);
        if secrets.len() > SECRETS_MAX {
            secrets.remove(0);
        }
    }

    pub(crate) fn forget(&self) {
        self.secrets.borrow_mut().clear();
    }
}

impl Drop for Lead {
    fn drop(&mut self) {
        self.0.leads.update(|leads| leads + 1);
        self.0.waiting.take().into_iter().flatten().for_each(Waker::wake);
    }
}

impl fmt::Debug for PairSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PairSecrets")
    }
}
