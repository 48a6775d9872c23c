//! The upstream's side of a walk, which compares the child's pages with the same key ranges of its own store.

use std::collections::{BTreeMap, VecDeque};

use gossip::compression::FrameCompressor;
use merkle::RangeDigest;
use model::Key;
use storage::{KeyCursor, KeyDigests, Seq, StoreError};

use super::Source;
use super::differing::DifferingKeys;
use super::outbox::Outbox;
use crate::frames::{Control, OPEN_PAGES_MAX, Page, PageContents, SessionFrame};
use crate::rules::{Rule, Rules};
use crate::scope::TrackedScope;

/// The number of keys that one step examines. It is more than a page has, so one step settles most pages.
const KEYS_PER_STEP: usize = 512;

pub(super) struct WalkSender {
    pub number: u32,
    /// The walk continues once the feed has reached this position.
    pub feed_end: Seq,
    /// Whether the walk has had a step since `feed_end` was set.
    pub has_had_turn: bool,
    scope: TrackedScope,
    /// The parts of the unanswered pages that have not been compared yet.
    pages: VecDeque<(KeyCursor, PageContents)>,
    /// The answer to the page that was compared last, which follows its entries.
    answer: Option<Control>,
    differing: DifferingKeys,
    is_closed: bool,
    /// `None` if the link does not use compression.
    compressor: Option<FrameCompressor>,
    rules: Rules,
}

impl WalkSender {
    pub fn new(number: u32, scope: TrackedScope, position: Seq, use_compression: bool, rules: Rules) -> Self {
        Self {
            number,
            feed_end: position,
            has_had_turn: false,
            scope,
            pages: VecDeque::new(),
            answer: None,
            differing: DifferingKeys::default(),
            is_closed: false,
            compressor: use_compression.then(FrameCompressor::default),
            rules,
        }
    }

    /// Queues the work that a frame asks for. Returns `None` if the frame violates the protocol.
    pub fn handle_frame(&mut self, frame: SessionFrame) -> Option<()> {
        match frame {
            _ if self.is_closed => return None,
            SessionFrame::Page(page) if self.pages.len() < OPEN_PAGES_MAX => {
                self.pages.push_back(self.open_page(page)?)
            }
            SessionFrame::Close { .. } if self.pages.is_empty() => self.is_closed = true,
            _ => return None,
        }
        Some(())
    }

    /// Returns `None` if the page is not within the scope.
    fn open_page(&self, page: Page) -> Option<(KeyCursor, PageContents)> {
        let prefix = self.scope.tallies.get(usize::from(page.prefix))?.prefix();
        if let PageContents::Keys(keys) = &page.contents
            && keys.iter().any(|(key, _)| !key.as_bytes().starts_with(prefix))
            && self.rules.is_enabled(Rule::SendOnlyScope)
        {
            return None;
        }
        Some((KeyCursor::new(prefix, page.after, page.last), page.contents))
    }

    /// Returns whether [`WalkSender::step`] has work to do.
    pub fn is_runnable(&self) -> bool {
        !self.pages.is_empty() || !self.differing.is_empty() || self.is_closed
    }

    /// Returns whether the child has every entry that differed.
    pub fn is_complete(&self) -> bool {
        self.is_closed && self.differing.is_empty()
    }

    /// Does a bounded amount of work, and returns the number of keys that it has examined.
    pub fn step(&mut self, source: &Source, outbox: &mut Outbox) -> Result<u64, StoreError> {
        self.has_had_turn = true;
        let examined_count = if self.differing.is_empty() { self.compare(source)? } else { 0 };
        self.differing.send_frame(source, outbox, self.compressor.as_mut(), self.rules)?;
        if let Some(answer) = self.answer.take_if(|_| self.differing.is_empty()) {
            outbox.send(&answer);
        }
        if self.is_closed {
            self.differing.finish();
        }
        Ok(examined_count as u64)
    }

    /// Compares the next keys of the oldest page, and returns their number.
    fn compare(&mut self, source: &Source) -> Result<usize, StoreError> {
        let Some((cursor, contents)) = self.pages.front_mut() else { return Ok(0) };
        let KeyDigests { rows, resume_after, examined_count } =
            source.store.key_digests(cursor, KEYS_PER_STEP)?;
        let wants_keys = match contents {
            PageContents::Digest(remainder) => {
                let own = PageContents::digest_of(&rows);
                let has_more_keys = own.count > remainder.count;
                *remainder = remainder.sub(own);
                has_more_keys || (resume_after.is_none() && *remainder != RangeDigest::ZERO)
            }
            PageContents::Keys(child_rows) => {
                let count = child_rows
                    .partition_point(|(key, _)| resume_after.as_ref().is_none_or(|last| key <= last));
                self.differing.keys.extend(find_differing_keys(rows, child_rows.drain(..count).collect()));
                false
            }
        };
        if wants_keys || resume_after.is_none() {
            self.pages.pop_front();
            self.answer = Some(Control::PageDone { wants_keys });
        }
        Ok(examined_count)
    }
}

/// Returns the keys that only one side has, or whose digests differ. They are in the order in which both stores keep them.
fn find_differing_keys(rows: Vec<(Key, u128)>, mut child_rows: BTreeMap<Key, u128>) -> Vec<Key> {
    let mut keys: Vec<Key> = rows
        .into_iter()
        .filter(|(key, digest)| child_rows.remove(key) != Some(*digest))
        .map(|(key, _)| key)
        .collect();
    keys.extend(child_rows.into_keys());
    keys.sort_by_cached_key(Key::token);
    keys
}
