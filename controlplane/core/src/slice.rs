//! Time slices, which bound a turn of the member. They decide only when work is done, never its result.

use std::time::Duration;

/// Time that a turn gives to one kind of work. The rest of that work waits for the next turn.
pub const SLICE: Duration = Duration::from_millis(15);

/// One slice on the caller's clock.
pub(crate) struct Slice<'a> {
    clock: &'a dyn Fn() -> Duration,
    began: Duration,
}

impl<'a> Slice<'a> {
    pub(crate) fn begin(clock: &'a dyn Fn() -> Duration) -> Self {
        Self { clock, began: clock() }
    }

    pub(crate) fn is_spent(&self) -> bool {
        self.percent_spent() >= 100
    }

    pub(crate) fn percent_spent(&self) -> usize {
        let spent = (self.clock)().saturating_sub(self.began);
        usize::try_from(spent.as_micros() * 100 / SLICE.as_micros()).unwrap_or(usize::MAX)
    }
}
