//! The follower's side of a walk, which describes its differing prefixes page by page.

use std::collections::VecDeque;

use merkle::RangeDigest;
use storage::{KeyCursor, KeyDigests, Store, Tally};

use super::failure::FailureKind;
use super::replica::Replica;
use crate::frames::{KEYS_PER_PAGE_MAX, OPEN_PAGES_MAX, Page, PageContents, SessionFrame};

pub(super) struct WalkReceiver {
    pub number: u32,
    /// The prefixes that have not been started, each with its position in the scope and the upstream's digest.
    prefixes: VecDeque<(u8, Tally, RangeDigest)>,
    /// The differing prefix that is being read.
    current: Option<(u8, KeyCursor)>,
    /// For each unanswered page, its form with keys if only its digest was sent.
    open_pages: VecDeque<Option<Page>>,
    /// The pages whose keys the upstream has asked for.
    wanted_pages: Vec<Page>,
    is_closed: bool,
}

impl WalkReceiver {
    /// Starts a walk of the prefixes that differ from the upstream's `digests`.
    pub fn open(number: u32, digests: &[RangeDigest], replica: &Replica) -> Result<Self, FailureKind> {
        let scope = replica.scope.as_ref().filter(|scope| scope.tallies.len() == digests.len());
        let scope = scope.ok_or_else(FailureKind::unexpected_frame)?;
        // The root is known even while the tallies are being recounted.
        let is_equal =
            digests.iter().copied().fold(RangeDigest::ZERO, RangeDigest::add) == replica.store.root();
        let prefixes = (0..)
            .zip(&scope.tallies)
            .zip(digests)
            .map(|((position, tally), digest)| (position, tally.clone(), *digest));
        let prefixes = if is_equal { VecDeque::new() } else { prefixes.collect() };
        Ok(Self {
            number,
            prefixes,
            current: None,
            open_pages: VecDeque::new(),
            wanted_pages: Vec::new(),
            is_closed: false,
        })
    }

    pub fn handle_page_done(&mut self, wants_keys: bool) -> Result<(), FailureKind> {
        let page = self.open_pages.pop_front().ok_or_else(FailureKind::unexpected_frame)?;
        if wants_keys {
            self.wanted_pages.push(page.ok_or_else(FailureKind::unexpected_frame)?);
        }
        Ok(())
    }

    /// Returns whether the upstream has answered all pages.
    pub fn is_verified(&self) -> bool {
        self.is_closed
    }

    fn can_read(&self) -> bool {
        // After a start, the walk waits for the recount, which is much cheaper than the pages of an equal prefix.
        let is_counted = self.prefixes.front().is_some_and(|(_, tally, _)| tally.totals().is_complete);
        (self.current.is_some() || is_counted) && self.open_pages.len() < OPEN_PAGES_MAX
    }

    fn can_close(&self) -> bool {
        !self.is_closed && self.prefixes.is_empty() && self.current.is_none() && self.open_pages.is_empty()
    }

    /// Returns whether [`WalkReceiver::step`] has work to do.
    pub fn is_runnable(&self) -> bool {
        !self.wanted_pages.is_empty() || self.can_read() || self.can_close()
    }

    /// Does a bounded amount of work, and returns the frames to send.
    pub fn step(&mut self, store: &Store) -> Result<Vec<SessionFrame>, FailureKind> {
        let mut frames: Vec<_> = self.wanted_pages.drain(..).map(SessionFrame::Page).collect();
        self.open_pages.extend(frames.iter().map(|_| None));
        if self.can_read() {
            frames.extend(self.read_page(store)?.map(SessionFrame::Page));
        }
        if self.can_close() {
            self.is_closed = true;
            frames.push(SessionFrame::Close { remainders_match: true });
        }
        Ok(frames)
    }

    fn read_page(&mut self, store: &Store) -> Result<Option<Page>, FailureKind> {
        if self.current.is_none() {
            let differing =
                self.prefixes.pop_front().filter(|(_, tally, digest)| tally.totals().digest != *digest);
            self.current =
                differing.map(|(position, tally, _)| (position, KeyCursor::new(tally.prefix(), None, None)));
        }
        let Some((prefix, cursor)) = &mut self.current else { return Ok(None) };
        let after = cursor.position().cloned();
        let KeyDigests { rows, resume_after, .. } = store.key_digests(cursor, KEYS_PER_PAGE_MAX)?;
        let digest = PageContents::digest_of(&rows);
        let page =
            Page { prefix: *prefix, after, last: resume_after, contents: PageContents::Digest(digest) };
        if page.last.is_none() {
            self.current = None;
        }
        let with_keys = Page { contents: PageContents::Keys(rows), ..page.clone() };
        // The keys of an empty page cost nothing, and save a round trip.
        if digest.count == 0 {
            self.open_pages.push_back(None);
            return Ok(Some(with_keys));
        }
        self.open_pages.push_back(Some(with_keys));
        Ok(Some(page))
    }
}
