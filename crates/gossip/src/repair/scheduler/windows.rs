//! Sizes a session's windows by its rate and its round trip, as TCP sizes its receive buffer.

use std::time::Duration;

use crate::repair::session::{Direction, SessionFrame, Windows};

/// A window holds the traffic of this many round trips. A window that limits the rate therefore grows, even though
/// credit returns only after the data is stored.
const ROUND_TRIPS_PER_WINDOW: f64 = 3.0;

#[derive(Debug)]
pub struct WindowSizer {
    /// The time from the session's first sent frame to the answer. It includes a flush, so it errs on the long side.
    round_trip: Option<Duration>,
    sample_started_at: Duration,
    offer_frames_sent: u32,
    data_bytes_received: u64,
    windows: Windows,
}

impl WindowSizer {
    pub fn new(now: Duration) -> Self {
        Self {
            round_trip: None,
            sample_started_at: now,
            offer_frames_sent: 0,
            data_bytes_received: 0,
            windows: Windows::MIN,
        }
    }

    pub fn round_trip(&self) -> Duration {
        self.round_trip.unwrap_or_default()
    }

    pub fn windows(&self) -> Windows {
        self.windows
    }

    pub fn record_frame(&mut self, direction: Direction, frame: &SessionFrame, now: Duration) {
        let elapsed = now.saturating_sub(self.sample_started_at);
        match (direction, frame) {
            (Direction::Sent, SessionFrame::Offers(_)) => self.offer_frames_sent += 1,
            (Direction::Sent, _) | (_, SessionFrame::Open(_)) => return,
            (Direction::Received, _) => {
                self.round_trip.get_or_insert(elapsed);
                self.data_bytes_received += frame.data_bytes();
            }
        }
        let Some(round_trip) = self.round_trip.filter(|round_trip| elapsed > *round_trip) else { return };
        let scale = ROUND_TRIPS_PER_WINDOW * round_trip.div_duration_f64(elapsed);
        let offer_frames = (f64::from(self.offer_frames_sent) * scale) as u32;
        let data_bytes = (self.data_bytes_received as f64 * scale) as u64;
        let windows = Windows {
            offer_frames: offer_frames.clamp(Windows::MIN.offer_frames, Windows::MAX.offer_frames),
            data_bytes: data_bytes.clamp(Windows::MIN.data_bytes, Windows::MAX.data_bytes),
        };
        *self = Self { round_trip: Some(round_trip), windows, ..Self::new(now) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn window_grows_only_on_a_link_that_is_both_fast_and_long() {
        let frame = SessionFrame::Data(vec![0; 1 << 17].into());
        for (round_trip_ms, mib_per_second, expected_mib) in
            [(1, 500, 4), (200, 1, 4), (100, 25, 7), (200, 500, 16)]
        {
            let mut sizer = WindowSizer::new(Duration::ZERO);
            for count in 0..2_000 {
                let now =
                    Duration::from_millis(round_trip_ms) + Duration::from_secs(count) / 8 / mib_per_second;
                sizer.record_frame(Direction::Received, &frame, now);
            }
            assert_eq!(sizer.windows().data_bytes >> 20, expected_mib, "{mib_per_second} MiB/s");
        }
    }
}
