//! Memory of a request that runs in several parts: split along the parts, joined again at the end.

use basalt_bdev::IoError;
use basalt_dma::{Buffer, Lent, Payload};
use futures::future::join_all;
use smallvec::smallvec;

use crate::metadata_client::Few;

/// Payload of which a first part is in use or done.
pub(crate) enum SplitPayload {
    None,
    Lent {
        view: Lent,
        used: usize,
    },
    Buffers {
        done: Few<Part>,
        /// The next one is last.
        rest: Few<Part>,
        /// [`Part::continues`] of the buffers that a disk currently holds.
        taken: Few<bool>,
        scattered: bool,
    },
}

/// Buffer, or a part of one.
pub(crate) struct Part {
    buffer: Buffer,
    /// Belongs to the same buffer as the part before it.
    continues: bool,
}

impl SplitPayload {
    /// Wraps a payload. Nothing of it is used yet.
    pub(crate) fn of(payload: Payload) -> Self {
        let whole = |buffer| Part { buffer, continues: false };
        let scattered = matches!(payload, Payload::Scattered(_));
        let rest = match payload {
            Payload::None => return Self::None,
            Payload::Lent(view) => return Self::Lent { view, used: 0 },
            owned => buffers_of(owned).into_iter().rev().map(whole).collect(),
        };
        Self::Buffers { done: Few::new(), rest, taken: Few::new(), scattered }
    }

    /// Splits off the next bytes. Call [`Self::put_done`] with them before the next call.
    pub(crate) fn take(&mut self, bytes: u64) -> Payload {
        let mut missing = usize::try_from(bytes).unwrap_or(usize::MAX);
        match self {
            Self::None => Payload::None,
            Self::Lent { view, used } => {
                let part = view.slice(*used, missing);
                *used += missing;
                Payload::Lent(part)
            }
            Self::Buffers { rest, taken, .. } => {
                let mut chunk = Few::new();
                while missing > 0 {
                    let Some(Part { mut buffer, continues }) = rest.pop() else {
                        panic!("the payload's length was checked")
                    };
                    if buffer.len() > missing {
                        rest.push(Part { buffer: buffer.split_off(missing), continues: true });
                    }
                    missing -= buffer.len();
                    taken.push(continues);
                    chunk.push(buffer);
                }
                match chunk.len() {
                    1 => Payload::Buffer(chunk.remove(0)),
                    _ => Payload::Scattered(chunk.into_vec()),
                }
            }
        }
    }

    /// Puts unused bytes back: the next [`Self::take`] returns them again.
    pub(crate) fn put_back(&mut self, payload: Payload) {
        match self {
            Self::None => {}
            Self::Lent { used, .. } => *used -= payload.len(),
            Self::Buffers { rest, taken, .. } => rest.extend(parts(payload, taken).rev()),
        }
    }

    /// Puts bytes back that a disk is done with.
    pub(crate) fn put_done(&mut self, payload: Payload) {
        if let Self::Buffers { done, taken, .. } = self {
            done.extend(parts(payload, taken));
        }
    }

    /// Returns a mark of how much is done, for [`Self::rewind`].
    pub(crate) fn position(&self) -> usize {
        match self {
            Self::None => 0,
            Self::Lent { used, .. } => *used,
            Self::Buffers { done, .. } => done.len(),
        }
    }

    /// Makes the bytes unused again that were done since a [`Self::position`].
    pub(crate) fn rewind(&mut self, position: usize) {
        match self {
            Self::None => {}
            Self::Lent { used, .. } => *used = position,
            Self::Buffers { done, rest, .. } => rest.extend(done.drain(position..).rev()),
        }
    }

    /// Runs transfers side by side, each with its number of the next bytes. Waits for all of them even after
    /// an error, so that none takes effect after its request has failed.
    pub(crate) async fn side_by_side<T>(
        &mut self,
        transfers: &[(u64, T)],
        run: impl AsyncFn(&T, &mut Self) -> Result<(), IoError>,
    ) -> Result<(), IoError> {
        if let [(_, only)] = transfers {
            return run(only, self).await;
        }
        let bytes = transfers.iter().map(|(bytes, _)| *bytes);
        let mut shares: Vec<Self> = bytes.map(|bytes| self.split_off(bytes)).collect();
        let results =
            join_all(transfers.iter().zip(&mut shares).map(|((_, of), share)| run(of, share))).await;
        for share in shares {
            if let (Self::Buffers { done: all, .. }, Self::Buffers { done, rest, .. }) = (&mut *self, share) {
                all.extend(done.into_iter().chain(rest.into_iter().rev()));
            }
        }
        results.into_iter().collect()
    }

    fn split_off(&mut self, bytes: u64) -> Self {
        let payload = self.take(bytes);
        let Self::Buffers { taken, .. } = self else { return Self::of(payload) };
        let rest = parts(payload, taken).rev().collect();
        Self::Buffers { done: Few::new(), rest, taken: Few::new(), scattered: true }
    }

    /// Returns the payload in its original form.
    pub(crate) fn join(self) -> Payload {
        let (done, rest, scattered) = match self {
            Self::None => return Payload::None,
            Self::Lent { view, .. } => return Payload::Lent(view),
            Self::Buffers { done, rest, scattered, .. } => (done, rest, scattered),
        };
        let mut whole: Few<Buffer> = Few::new();
        for Part { buffer, continues } in done.into_iter().chain(rest.into_iter().rev()) {
            match whole.last_mut() {
                Some(last) if continues => {
                    last.unsplit(buffer).expect("joined where it was split");
                }
                _ => whole.push(buffer),
            }
        }
        if scattered { Payload::Scattered(whole.into_vec()) } else { Payload::Buffer(whole.remove(0)) }
    }
}

fn buffers_of(payload: Payload) -> Few<Buffer> {
    match payload {
        Payload::Buffer(buffer) => smallvec![buffer],
        Payload::Scattered(buffers) => buffers.into(),
        Payload::None | Payload::Lent(_) => Few::new(),
    }
}

/// Buffers that a disk returns, with the marks that were noted when they were taken.
fn parts(payload: Payload, taken: &mut Few<bool>) -> impl DoubleEndedIterator<Item = Part> {
    let buffers = buffers_of(payload);
    assert_eq!(buffers.len(), taken.len(), "a disk returns the memory that it got");
    let taken = std::mem::take(taken);
    buffers.into_iter().zip(taken).map(|(buffer, continues)| Part { buffer, continues })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sizes(payload: &Payload) -> Vec<usize> {
        payload.segments().map(|segment| segment.len()).collect()
    }

    #[test]
    fn one_buffer_is_split_and_comes_back_whole() {
        let mut buffer = Buffer::zeroed(4 * 512);
        for (index, byte) in buffer.iter_mut().enumerate() {
            *byte = u8::try_from(index / 512).unwrap();
        }
        let start = buffer.as_ptr();
        let mut payload = SplitPayload::of(buffer.into());
        let first = payload.take(512);
        payload.put_done(first);
        let second = payload.take(1024);
        assert_eq!(second.to_vec()[0], 1);
        payload.put_back(second);
        let second = payload.take(1024);
        payload.put_done(second);
        let last = payload.take(512);
        assert_eq!(last.to_vec(), vec![3; 512]);
        payload.put_done(last);
        let buffer = payload.join().into_buffer().unwrap();
        assert_eq!((buffer.as_ptr(), buffer.len(), buffer.capacity()), (start, 2048, 4096));
    }

    #[test]
    fn scattered_buffers_keep_their_shape() {
        let buffers = [512, 1024, 512].map(Buffer::zeroed).into();
        let mut payload = SplitPayload::of(Payload::Scattered(buffers));
        let first = payload.take(1024);
        assert_eq!(sizes(&first), [512, 512]);
        payload.put_done(first);
        let second = payload.take(512);
        payload.put_done(second);
        assert_eq!(sizes(&payload.join()), [512, 1024, 512]);
    }

    #[test]
    fn lent_memory_is_split_into_views() {
        let mut payload = SplitPayload::of(Buffer::copy_of(b"abcdef").into_lent().into());
        assert_eq!(payload.take(2).to_vec(), b"ab");
        let chunk = payload.take(3);
        assert_eq!(chunk.to_vec(), b"cde");
        payload.put_back(chunk);
        assert_eq!(payload.take(4).to_vec(), b"cdef");
        assert_eq!(payload.join().to_vec(), b"abcdef");
    }
}
