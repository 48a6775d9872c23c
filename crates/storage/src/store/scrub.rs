//! Schedules scrubbing: a rate-limited pass that verifies all entries, repeated once a day.
//!
//! The scheduler performs no I/O. The caller passes in the wall-clock time, in milliseconds since the Unix
//! epoch. That time may jump forwards or backwards.

use std::num::NonZeroU64;
use std::time::Duration;

use model::{KEY_BYTES_MAX, Key};

use crate::store::ScrubBatch;

/// How often a pass starts. If a pass takes longer than this, the next pass starts immediately afterwards.
pub const SCRUB_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);
/// The number of bytes to verify in one step, which is one [`ScrubAction::Read`]. A step occupies a CPU for a
/// few milliseconds, which may delay a client request.
const BYTES_PER_STEP: u64 = 128 << 10;
/// How often progress is saved during a pass.
const SAVE_INTERVAL: Duration = Duration::from_secs(60);

const MAGIC: &[u8; 8] = b"MGVSCRU1";

/// The scrub progress that is persisted across restarts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScrubProgress {
    /// The start time of the last completed pass. Every entry has been verified since then.
    pub verified_since_ms: Option<u64>,
    /// The start time of the pass in progress, and the last key that it has verified.
    pub current_pass: Option<(u64, Option<Key>)>,
}

/// Scrub counters since the node started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScrubCounts {
    /// The number of verified entries.
    pub entries: u64,
    /// The total size of their keys and records, in bytes.
    pub bytes: u64,
    /// The number of completed passes.
    pub passes: u64,
}

/// The next action that the scheduler requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScrubAction {
    /// Scrub the next entries, and pass the result to [`ScrubScheduler::record_batch`].
    Read {
        /// The key after which to continue, or `None` to start at the beginning.
        after: Option<Key>,
        /// The size limit to pass to [`crate::store::Store::scrub`].
        bytes_max: u64,
    },
    /// Wait for this duration.
    Sleep(Duration),
}

/// Decides when to scrub which entries, and enforces the rate limit.
#[derive(Debug, Clone)]
pub struct ScrubScheduler {
    bytes_per_second: NonZeroU64,
    progress: ScrubProgress,
    counts: ScrubCounts,
    /// The rate limit allows the next read at this time.
    throttled_until_ms: u64,
    last_saved_ms: u64,
}

impl ScrubScheduler {
    /// Creates a scheduler that resumes from `saved`. If the store verified every entry at startup, set
    /// `startup_verification_ms` to the time when that verification started. The verification then counts as
    /// a completed pass.
    #[must_use]
    pub fn new(
        bytes_per_second: NonZeroU64,
        saved: ScrubProgress,
        startup_verification_ms: Option<u64>,
    ) -> ScrubScheduler {
        let progress = match startup_verification_ms {
            Some(_) => ScrubProgress { verified_since_ms: startup_verification_ms, current_pass: None },
            None => saved,
        };
        ScrubScheduler {
            bytes_per_second,
            progress,
            counts: ScrubCounts::default(),
            throttled_until_ms: 0,
            last_saved_ms: 0,
        }
    }

    /// Returns the action to perform at `now_ms`.
    pub fn next_action(&mut self, now_ms: u64) -> ScrubAction {
        let delay_ms = self.throttled_until_ms.saturating_sub(now_ms);
        // An implausibly long delay means that the clock was set back. Such a delay is ignored so that
        // scrubbing does not stall. A delay is plausible if it is at most a minute, or at most the time that
        // 1,000 steps take at the rate limit.
        let delay_max_ms = self.throttle_delay_ms(BYTES_PER_STEP).saturating_mul(1_000).max(60_000);
        if (1..=delay_max_ms).contains(&delay_ms) {
            return ScrubAction::Sleep(Duration::from_millis(delay_ms));
        }
        if self.progress.current_pass.is_none() {
            let remaining =
                self.progress.verified_since_ms.and_then(|since| time_until_next_pass(since, now_ms));
            if let Some(remaining) = remaining {
                return ScrubAction::Sleep(remaining);
            }
            self.progress.current_pass = Some((now_ms, None));
        }
        let after = self.progress.current_pass.as_ref().and_then(|(_, after)| after.clone());
        ScrubAction::Read { after, bytes_max: BYTES_PER_STEP.min(self.bytes_per_second.get()) }
    }

    /// Records the result of a successful read.
    pub fn record_batch(&mut self, now_ms: u64, batch: ScrubBatch) {
        self.counts.entries += batch.entries;
        self.counts.bytes += batch.bytes;
        self.throttled_until_ms = now_ms.saturating_add(self.throttle_delay_ms(batch.bytes));
        let started_ms = self.progress.current_pass.take().map_or(now_ms, |(started_ms, _)| started_ms);
        match batch.last_key {
            Some(last) => self.progress.current_pass = Some((started_ms, Some(last))),
            None => {
                self.counts.passes += 1;
                self.progress.verified_since_ms = Some(started_ms);
            }
        }
    }

    /// Returns the progress if it should be saved now, which is once a minute and at the end of a pass.
    pub fn progress_to_save(&mut self, now_ms: u64) -> Option<&ScrubProgress> {
        let is_due = now_ms.abs_diff(self.last_saved_ms) >= SAVE_INTERVAL.as_millis() as u64;
        if !is_due && self.progress.current_pass.is_some() {
            return None;
        }
        self.last_saved_ms = now_ms;
        Some(&self.progress)
    }

    /// Returns the counters since the scheduler was created.
    #[must_use]
    pub fn counts(&self) -> ScrubCounts {
        self.counts
    }

    /// Returns whether a pass is in progress.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.progress.current_pass.is_some()
    }

    /// Returns the start time of the last completed pass, if there is one. Every entry has been verified
    /// since then.
    #[must_use]
    pub fn verified_since_ms(&self) -> Option<u64> {
        self.progress.verified_since_ms
    }

    /// Returns the time that reading `bytes` bytes takes at the rate limit, in milliseconds.
    fn throttle_delay_ms(&self, bytes: u64) -> u64 {
        bytes.saturating_mul(1_000) / self.bytes_per_second
    }
}

/// Returns the time until the next pass. Returns `None` if a pass is due, or if the clock was set back to
/// before the last pass.
fn time_until_next_pass(since_ms: u64, now_ms: u64) -> Option<Duration> {
    let elapsed = Duration::from_millis(now_ms.checked_sub(since_ms)?);
    SCRUB_INTERVAL.checked_sub(elapsed).filter(|remaining| !remaining.is_zero())
}

impl ScrubProgress {
    /// Encodes the progress. Times are big-endian, and 0 means none.
    ///
    /// | bytes | field |
    /// |---|---|
    /// | 8 | prefix of the BLAKE3 hash of all following bytes |
    /// | 8 | magic |
    /// | 8 | start time of the last completed pass |
    /// | 8 | start time of the current pass |
    /// | rest | last key that the current pass verified, or empty |
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(64);
        out.extend_from_slice(MAGIC);
        let (started_ms, key) =
            self.current_pass.as_ref().map_or((0, None), |(started_ms, key)| (*started_ms, key.as_ref()));
        for time in [self.verified_since_ms.unwrap_or(0), started_ms] {
            out.extend_from_slice(&time.to_be_bytes());
        }
        out.extend_from_slice(key.map_or(&[], |key| key.as_bytes()));
        let hash = blake3::hash(&out);
        hash.as_bytes().iter().take(8).chain(&out).copied().collect()
    }

    /// Decodes saved progress. Returns `None` if the bytes are damaged.
    pub(crate) fn decode(bytes: &[u8]) -> Option<ScrubProgress> {
        let (hash, body) = bytes.split_first_chunk::<8>()?;
        if blake3::hash(body).as_bytes().first_chunk::<8>() != Some(hash) {
            return None;
        }
        let (verified_since, rest) = body.strip_prefix(MAGIC)?.split_first_chunk::<8>()?;
        let (started_ms, key) = rest.split_first_chunk::<8>()?;
        let decode_time = |bytes: &[u8; 8]| Some(u64::from_be_bytes(*bytes)).filter(|time| *time != 0);
        if key.len() > KEY_BYTES_MAX {
            return None;
        }
        let key = if key.is_empty() { None } else { Some(Key::new(key.to_vec()).ok()?) };
        Some(ScrubProgress {
            verified_since_ms: decode_time(verified_since),
            current_pass: decode_time(started_ms).map(|started_ms| (started_ms, key)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: u64 = 1_700_000_000_000;
    const DAY: u64 = 24 * 60 * 60 * 1_000;

    fn new_scheduler(rate: u64, startup_verification_ms: Option<u64>) -> ScrubScheduler {
        ScrubScheduler::new(NonZeroU64::new(rate).unwrap(), ScrubProgress::default(), startup_verification_ms)
    }

    fn key(n: u64) -> Key {
        Key::new(n.to_be_bytes().to_vec()).unwrap()
    }

    /// Simulates scrubbing a store that takes `steps` reads, and returns the time at which the scheduler
    /// starts a long sleep.
    fn run_pass(scheduler: &mut ScrubScheduler, mut now: u64, steps: u64) -> u64 {
        let mut steps_done = 0;
        loop {
            match scheduler.next_action(now) {
                ScrubAction::Sleep(delay) if delay > Duration::from_secs(3_600) => return now,
                ScrubAction::Sleep(delay) => now += delay.as_millis() as u64,
                ScrubAction::Read { after, bytes_max } => {
                    assert_eq!(
                        after,
                        (steps_done > 0).then(|| key(steps_done)),
                        "reads must not skip or repeat"
                    );
                    steps_done += 1;
                    let last = (steps_done < steps).then(|| key(steps_done));
                    scheduler.record_batch(now, ScrubBatch { entries: 1, bytes: bytes_max, last_key: last });
                }
            }
        }
    }

    #[test]
    fn respects_rate_limit_and_repeats_daily() {
        let mut scheduler = new_scheduler(1 << 20, None);
        assert_eq!(scheduler.verified_since_ms(), None);
        let end = run_pass(&mut scheduler, START, 80);
        // 80 steps of 128 KiB are 10 MiB.
        assert!((9_000..=10_000).contains(&(end - START)), "{}", end - START);
        assert_eq!((scheduler.verified_since_ms(), scheduler.is_running()), (Some(START), false));
        assert_eq!(scheduler.counts(), ScrubCounts { entries: 80, bytes: 10 << 20, passes: 1 });
        assert_eq!(
            scheduler.next_action(end),
            ScrubAction::Sleep(Duration::from_millis(DAY - (end - START)))
        );
        assert!(matches!(scheduler.next_action(START + DAY), ScrubAction::Read { after: None, .. }));
        assert_eq!(scheduler.verified_since_ms(), Some(START), "unchanged until the pass completes");
        run_pass(&mut scheduler, START + DAY, 3);
        assert_eq!(scheduler.verified_since_ms(), Some(START + DAY));
    }

    #[test]
    fn verification_at_startup_counts_as_completed_pass() {
        let mut scheduler = new_scheduler(1 << 20, Some(START));
        assert_eq!(
            scheduler.next_action(START + 1_000),
            ScrubAction::Sleep(Duration::from_millis(DAY - 1_000))
        );
        assert_eq!(scheduler.counts().passes, 0);
    }

    #[test]
    fn continues_after_clock_jump() {
        let mut recently_verified = new_scheduler(1 << 20, Some(START + 30 * DAY));
        assert!(matches!(recently_verified.next_action(START), ScrubAction::Read { .. }));
        let mut throttled = new_scheduler(1 << 20, None);
        assert!(matches!(throttled.next_action(START + 30 * DAY), ScrubAction::Read { .. }));
        throttled.record_batch(
            START + 30 * DAY,
            ScrubBatch { entries: 1, bytes: 1 << 20, last_key: Some(key(1)) },
        );
        assert!(matches!(throttled.next_action(START + 30 * DAY), ScrubAction::Sleep(_)));
        assert!(matches!(throttled.next_action(START), ScrubAction::Read { .. }));
        // A value that is larger than one second's allowance of bytes causes a proportionally long delay.
        let mut slow = new_scheduler(1_000, None);
        assert_eq!(slow.next_action(START), ScrubAction::Read { after: None, bytes_max: 1_000 });
        slow.record_batch(START, ScrubBatch { entries: 1, bytes: 16 << 20, last_key: Some(key(1)) });
        assert_eq!(slow.next_action(START), ScrubAction::Sleep(Duration::from_millis(16_777_216)));
    }

    #[test]
    fn resumes_from_saved_progress_and_rejects_corruption() {
        let mut original = new_scheduler(1 << 20, None);
        assert!(matches!(original.next_action(START), ScrubAction::Read { .. }));
        original.record_batch(START, ScrubBatch { entries: 9, bytes: 9, last_key: Some(key(9)) });
        let saved = original.progress_to_save(START).unwrap().clone();
        assert_eq!(original.progress_to_save(START + 59_999), None);
        assert!(original.progress_to_save(START + 60_000).is_some());
        let encoded = saved.encode();
        assert_eq!(ScrubProgress::decode(&encoded), Some(saved.clone()));
        for offset in 0..encoded.len() {
            let mut corrupted = encoded.clone();
            corrupted[offset] ^= 1;
            assert_eq!(ScrubProgress::decode(&corrupted), None, "byte {offset}");
            assert_eq!(ScrubProgress::decode(&encoded[..offset]), None, "truncated at {offset}");
        }
        let mut resumed = ScrubScheduler::new(NonZeroU64::new(9).unwrap(), saved, None);
        assert_eq!(resumed.next_action(START), ScrubAction::Read { after: Some(key(9)), bytes_max: 9 });
        resumed.record_batch(START, ScrubBatch::default());
        assert_eq!(resumed.verified_since_ms(), Some(START));
        assert!(resumed.progress_to_save(START).is_some(), "progress is saved at the end of a pass");
        for progress in [
            ScrubProgress::default(),
            ScrubProgress { verified_since_ms: Some(5), current_pass: Some((7, None)) },
        ] {
            assert_eq!(ScrubProgress::decode(&progress.encode()), Some(progress));
        }
    }
}
