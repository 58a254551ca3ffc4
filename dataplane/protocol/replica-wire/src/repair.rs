//! Repair loop: fetches a page from the first source that has it, and replaces the bad copy
//! (docs/internals/repair.md).
//!
//! A mirror, the scrub of a snapshot and the copy of a snapshot all run this loop. Each implements
//! [`PageSources`], and so decides which sources it trusts and what becomes of a page that none of them has.

use crate::scrub::Scrubbed;

/// Result of the repair of one page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageOutcome {
    /// No copy had to change.
    Intact,
    /// At least one copy gets the right content.
    Repaired,
    /// The copies differ, and stay as they are.
    Conflict {
        /// True if one of the copies under repair cannot be read.
        has_bad_copy: bool,
    },
    /// No source can read the page.
    Lost,
}

/// Sources and destination of a repair. An error of any method ends the repair.
pub trait PageSources {
    /// Position of a page.
    type Page: Copy;
    /// Copy from which a page can be fetched.
    type Source;
    /// Content of a page.
    type Data;
    /// Reason why the repair cannot go on.
    type Error;

    /// Lists the sources that may have the right content of a page, in the order in which they are asked.
    fn sources(&self, page: Self::Page) -> Vec<Self::Source>;

    /// Fetches a page. `None` passes the turn to the next source.
    fn fetch(
        &self,
        source: Self::Source,
        page: Self::Page,
    ) -> impl Future<Output = Result<Option<Self::Data>, Self::Error>>;

    /// Gives the destination the content that was fetched.
    fn replace(
        &mut self,
        page: Self::Page,
        data: Self::Data,
    ) -> impl Future<Output = Result<PageOutcome, Self::Error>>;

    /// Settles a page that no source has given.
    fn settle(&mut self, page: Self::Page) -> impl Future<Output = Result<PageOutcome, Self::Error>>;
}

/// Repairs pages one after the other, and counts the outcomes.
///
/// # Errors
/// The first error of `repair`. The later pages are not visited.
pub async fn repair_pages<R: PageSources>(
    repair: &mut R,
    pages: impl IntoIterator<Item = R::Page>,
) -> Result<Scrubbed, R::Error> {
    let mut counts = Scrubbed::default();
    for page in pages {
        match repair_page(repair, page).await? {
            PageOutcome::Intact => {}
            PageOutcome::Repaired => counts.repaired += 1,
            PageOutcome::Conflict { has_bad_copy } => {
                counts.conflicts += 1;
                counts.lost += u64::from(has_bad_copy);
            }
            PageOutcome::Lost => counts.lost += 1,
        }
    }
    Ok(counts)
}

async fn repair_page<R: PageSources>(repair: &mut R, page: R::Page) -> Result<PageOutcome, R::Error> {
    for source in repair.sources(page) {
        let fetched = repair.fetch(source, page).await?;
        if let Some(data) = fetched {
            return repair.replace(page, data).await;
        }
    }
    repair.settle(page).await
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    /// Each page is named by the answers of its sources: `-` for a bad copy, `!` for an error, or its data.
    #[derive(Default)]
    struct Written(String);

    impl PageSources for Written {
        type Page = &'static str;
        type Source = char;
        type Data = char;
        type Error = ();

        fn sources(&self, page: &'static str) -> Vec<char> {
            page.chars().collect()
        }

        async fn fetch(&self, source: char, _: &'static str) -> Result<Option<char>, ()> {
            if source == '!' { Err(()) } else { Ok((source != '-').then_some(source)) }
        }

        async fn replace(&mut self, _: &'static str, data: char) -> Result<PageOutcome, ()> {
            self.0.push(data);
            Ok(PageOutcome::Repaired)
        }

        async fn settle(&mut self, page: &'static str) -> Result<PageOutcome, ()> {
            self.0.push('?');
            Ok(if page.is_empty() { PageOutcome::Conflict { has_bad_copy: true } } else { PageOutcome::Lost })
        }
    }

    fn run(pages: &[&'static str]) -> (Poll<Result<Scrubbed, ()>>, String) {
        let (mut written, mut context) = (Written::default(), Context::from_waker(Waker::noop()));
        let counts = pin!(repair_pages(&mut written, pages.iter().copied())).poll(&mut context);
        (counts, written.0)
    }

    #[test]
    fn the_first_source_that_has_a_page_gives_it_and_the_other_pages_are_settled() {
        let counts = Scrubbed { repaired: 2, conflicts: 1, lost: 2 };
        assert_eq!(run(&["ab", "--", "-c!", ""]), (Poll::Ready(Ok(counts)), "a?c?".to_owned()));
    }

    #[test]
    fn an_error_settles_nothing_and_ends_the_repair() {
        assert_eq!(run(&["a", "-!b", "c"]), (Poll::Ready(Err(())), "a".to_owned()));
    }
}
