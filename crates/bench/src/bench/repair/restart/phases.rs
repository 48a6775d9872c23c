//! Divides the time of a restart into consecutive phases.

use std::time::Duration;

/// The times at which a repair session started and ended, counted from the start of the process.
#[derive(Debug, Clone, Copy)]
pub(super) struct RepairSpan {
    pub(super) start: Duration,
    pub(super) end: Duration,
    /// Whether the session streamed hints instead of searching for differences.
    pub(super) is_handoff: bool,
}

/// The durations of the phases, which add up to the whole restart.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Phases {
    /// From the start of the process until the store is open.
    pub(super) open: Duration,
    /// From then until the first repair starts.
    pub(super) connect: Duration,
    /// The handoff of hints.
    pub(super) hints: Duration,
    /// The repairs that search for differences and exchange them.
    pub(super) search: Duration,
    /// From the end of the last repair until the node is current and ready.
    pub(super) proof: Duration,
}

impl Phases {
    /// Divides the time up to `end`. A pause between repairs counts towards the next one to end, and an overlap
    /// towards the first one to end. Without repairs, all time after `opened` is the proof.
    pub(super) fn divide(opened: Duration, mut repairs: Vec<RepairSpan>, end: Duration) -> Self {
        let first_start = repairs.iter().map(|repair| repair.start).min().unwrap_or(opened);
        // A repair may start before a poll notices that the store is open.
        let open = opened.min(first_start);
        let mut phases = Self { open, connect: first_start - open, ..Self::default() };
        let mut divided_until = first_start;
        repairs.sort_by_key(|repair| repair.end);
        for repair in repairs {
            let duration = repair.end.min(end).saturating_sub(divided_until);
            match repair.is_handoff {
                true => phases.hints += duration,
                false => phases.search += duration,
            }
            divided_until += duration;
        }
        phases.proof = end.saturating_sub(divided_until);
        phases
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn divide(opened: u64, repairs: &[(u64, u64, bool)], end: u64) -> [u64; 5] {
        let repairs = repairs.iter().map(|&(start, end, is_handoff)| RepairSpan {
            start: Duration::from_secs(start),
            end: Duration::from_secs(end),
            is_handoff,
        });
        let Phases { open, connect, hints, search, proof } =
            Phases::divide(Duration::from_secs(opened), repairs.collect(), Duration::from_secs(end));
        [open, connect, hints, search, proof].map(|duration| duration.as_secs())
    }

    #[test]
    fn counts_every_moment_once() {
        assert_eq!(divide(10, &[], 13), [10, 0, 0, 0, 3]);
        assert_eq!(divide(10, &[(32, 36, false), (12, 30, true)], 41), [10, 2, 18, 6, 5]);
        // These repairs overlap, and extend beyond both polls.
        assert_eq!(divide(10, &[(9, 50, false), (11, 30, true)], 40), [9, 0, 21, 10, 0]);
    }
}
