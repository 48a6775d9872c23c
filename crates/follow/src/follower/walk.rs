//! The follower's side of a walk, which describes its differing prefixes page by page.

use std::collections::VecDeque;

use merkle::RangeDigest;
use model::Key;
use storage::{KeyDigests, KeyRange, Store, Tally};

use super::failure::FailureKind;
use super::replica::Replica;
use crate::frames::{KEYS_PER_PAGE_MAX, OPEN_PAGES_MAX, Page, PageContents, SessionFrame};

pub(super) struct WalkReceiver {
    pub number: u32,
    /// The prefixes that have not been read to their end, with their positions in the scope.
    prefixes: VecDeque<(u8, Tally)>,
    /// The end of the last page of the first prefix.
    after: Option<Key>,
    /// For each unanswered page, its form with keys if only its digest was sent.
    open_pages: VecDeque<Option<Page>>,
    /// The pages whose keys the upstream has asked for.
    wanted_pages: Vec<Page>,
    is_closed: bool,
}

impl WalkReceiver {
    /// Starts a walk of the prefixes that may differ from the upstream's `digests`.
    pub fn open(number: u32, digests: &[RangeDigest], replica: &Replica) -> Result<Self, FailureKind> {
        let scope = replica.scope.as_ref().filter(|scope| scope.tallies.len() == digests.len());
        let scope = scope.ok_or_else(FailureKind::unexpected_frame)?;
        // The root is known even while the tallies are being recounted.
        let is_equal =
            digests.iter().copied().fold(RangeDigest::ZERO, RangeDigest::add) == replica.store.root();
        let mut prefixes = VecDeque::new();
        for ((position, tally), digest) in (0..).zip(&scope.tallies).zip(digests) {
            let totals = tally.totals();
            if !(is_equal || (totals.is_complete && totals.digest == *digest)) {
                prefixes.push_back((position, tally.clone()));
            }
        }
        Ok(Self {
            number,
            prefixes,
            after: None,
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
        !self.prefixes.is_empty() && self.open_pages.len() < OPEN_PAGES_MAX
    }

    fn can_close(&self) -> bool {
        !self.is_closed && self.prefixes.is_empty() && self.open_pages.is_empty()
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
        let Some((prefix, tally)) = self.prefixes.front() else { return Ok(None) };
        let range = KeyRange { prefix: tally.prefix(), after: self.after.as_ref(), last: None };
        let KeyDigests { rows, resume_after, .. } = store.key_digests(range, KEYS_PER_PAGE_MAX)?;
        let digest = PageContents::digest_of(&rows);
        let page = Page {
            prefix: *prefix,
            after: std::mem::replace(&mut self.after, resume_after.clone()),
            last: resume_after,
            contents: PageContents::Digest(digest),
        };
        if page.last.is_none() {
            self.prefixes.pop_front();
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
