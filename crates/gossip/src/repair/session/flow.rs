//! Credit-based flow control for anti-entropy sessions.
//!
//! A session sends *offers*, which list the differing keys, and *data*, which holds their entries. Credit is
//! counted in frames for offers and in bytes for data. Unused credit carries over if the session repeats its
//! search for differences.
//!
//! A sender starts with a small part of the data window, and the receiver grants the rest once data flows. A
//! throttled receiver grants credit in small amounts (*slices*), so that data does not arrive in large
//! bursts.

use super::SessionError;
use super::frames::SessionFrame;

/// Only offer frames up to this size may exceed the smallest window, so that a larger one needs no more memory.
const SMALL_OFFER_FRAME_BYTES: usize = 128 << 10;
/// The data credit that a sender starts with.
const INITIAL_DATA_WINDOW: u64 = 512 << 10;
/// The maximum size of a data frame. A frame can be sent while any credit remains, so the window can be
/// exceeded by up to one frame.
pub const DATA_FRAME_MAX: u64 = 1 << 20;
/// The minimum number of offer frames per grant. Credit is granted in batches, so that a small session needs
/// no credit frames.
const OFFER_CREDIT_BATCH: u32 = 2;
/// The minimum number of data bytes per grant. A throttled receiver uses its slice size if that is smaller.
pub const DATA_CREDIT_BATCH: u64 = 128 << 10;

/// How much a session may have in flight, or received and not yet processed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Windows {
    /// The limit on the offers that this side sends.
    pub offer_frames: u32,
    /// The limit on the data that this side receives.
    pub data_bytes: u64,
}

impl Windows {
    /// The windows that every version accepts.
    pub const MIN: Self = Self { offer_frames: 8, data_bytes: 4 << 20 };
    /// The bound on memory. It allows 80 MB/s at a round-trip time of 200 ms.
    pub const MAX: Self = Self { offer_frames: 32, data_bytes: 16 << 20 };
}

/// How much repair traffic the rate limiter (the *governor*) allows at a time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RepairBudget {
    /// Whether repair can proceed now. If false, the session neither sends data nor grants data credit.
    pub is_ready: bool,
    /// Whether repair gives way to clients. If true, even the frames that have arrived wait.
    pub is_paused: bool,
    /// The maximum number of bytes to send, or of credit to grant, at a time. The last frame may exceed this
    /// limit.
    pub slice_bytes: u64,
    pub windows: Windows,
}

/// The flow control state of one side, for both directions.
#[derive(Debug)]
pub struct FlowControl {
    offer_window: u32,
    has_sent_large_offers: bool,
    has_received_large_offers: bool,
    offer_frames_in_flight: u32,
    /// The number of received offer frames whose credit has not been returned yet.
    offer_frames_awaiting_credit: u32,
    /// How many of those frames have been processed, so that their credit can be returned.
    offer_frames_processed: u32,
    /// How many more data bytes this side may send. It is negative if the last frame exceeded the window.
    send_credit: i64,
    /// How many more data bytes the peer may send. It can be negative too.
    receive_credit: i64,
    /// The size of the most recent data credit from the peer.
    last_grant_bytes: u64,
    /// The data credit that has been granted, and whose data has not been processed yet.
    outstanding_bytes: i64,
    /// Whether the peer has used half of its initial credit. Until then, granting more is not worth a frame.
    is_streaming: bool,
}

impl RepairBudget {
    pub const UNLIMITED: Self =
        Self { is_ready: true, is_paused: false, slice_bytes: u64::MAX, windows: Windows::MIN };

    /// Returns the number of data bytes that can be sent now.
    pub fn available_bytes(self) -> u64 {
        if self.is_ready { self.slice_bytes } else { 0 }
    }
}

impl Default for FlowControl {
    fn default() -> Self {
        Self {
            offer_window: Windows::MIN.offer_frames,
            has_sent_large_offers: false,
            has_received_large_offers: false,
            offer_frames_in_flight: 0,
            offer_frames_awaiting_credit: 0,
            offer_frames_processed: 0,
            send_credit: INITIAL_DATA_WINDOW.cast_signed(),
            receive_credit: INITIAL_DATA_WINDOW.cast_signed(),
            last_grant_bytes: INITIAL_DATA_WINDOW,
            outstanding_bytes: INITIAL_DATA_WINDOW.cast_signed(),
            is_streaming: false,
        }
    }
}

impl FlowControl {
    pub fn set_offer_window(&mut self, frames: u32) {
        self.offer_window = frames;
    }

    pub fn can_send_offers(&self) -> bool {
        let window = if self.has_sent_large_offers { Windows::MIN.offer_frames } else { self.offer_window };
        self.offer_frames_in_flight < window
    }

    pub fn record_offers_sent(&mut self, bytes: usize) {
        self.has_sent_large_offers |= bytes > SMALL_OFFER_FRAME_BYTES;
        self.offer_frames_in_flight += 1;
    }

    pub fn can_send_data(&self) -> bool {
        self.send_credit > 0
    }

    /// Returns the size of the most recent data credit from the peer. It shows how much the peer wants to
    /// receive at a time.
    pub fn last_grant_bytes(&self) -> u64 {
        self.last_grant_bytes
    }

    /// Records a sent data frame. `bytes` must not exceed [`DATA_FRAME_MAX`].
    pub fn record_data_sent(&mut self, bytes: u64) {
        self.send_credit -= bytes.cast_signed();
    }

    /// Records a received offer frame. Returns an error if the peer had no credit for it.
    pub fn record_offers_received(&mut self, bytes: usize) -> Result<(), SessionError> {
        self.offer_frames_awaiting_credit += 1;
        // A sender stops at the smallest window once it has sent a large frame.
        let windows = if self.has_received_large_offers { Windows::MIN } else { Windows::MAX };
        self.has_received_large_offers |= bytes > SMALL_OFFER_FRAME_BYTES;
        if self.offer_frames_awaiting_credit > windows.offer_frames {
            return Err(SessionError::Protocol("offers exceed the granted credit"));
        }
        Ok(())
    }

    /// Records a received data frame. Returns an error if the frame is too large or the peer had no credit
    /// for it.
    pub fn record_data_received(&mut self, bytes: u64) -> Result<(), SessionError> {
        if bytes > DATA_FRAME_MAX || self.receive_credit <= 0 {
            return Err(SessionError::Protocol("data exceeds the granted credit"));
        }
        self.receive_credit -= bytes.cast_signed();
        self.is_streaming |= self.receive_credit <= (INITIAL_DATA_WINDOW / 2).cast_signed();
        Ok(())
    }

    pub fn record_offers_processed(&mut self) {
        self.offer_frames_processed += 1;
    }

    /// Records that received data has been processed, so that its credit can be granted again. A chunk of a
    /// large entry counts as processed once it is buffered, and other data once it is stored.
    pub fn record_data_processed(&mut self, bytes: u64) {
        self.outstanding_bytes -= bytes.cast_signed();
    }

    /// Returns whether enough data credit has accumulated to be worth a frame. This ignores
    /// `budget.is_ready`.
    pub fn should_grant_credit(&self, budget: RepairBudget) -> bool {
        self.is_streaming && self.grantable_within_window(budget) >= DATA_CREDIT_BATCH.min(budget.slice_bytes)
    }

    /// Returns the data credit that can be granted without exceeding the budget's window.
    fn grantable_within_window(&self, budget: RepairBudget) -> u64 {
        budget.windows.data_bytes.saturating_add_signed(-self.outstanding_bytes)
    }

    /// Grants any credit that is due, and returns the frame to send to the peer.
    pub fn grant_credit(&mut self, budget: RepairBudget) -> Option<SessionFrame> {
        let offer_frames = if self.offer_frames_processed >= OFFER_CREDIT_BATCH {
            std::mem::take(&mut self.offer_frames_processed)
        } else {
            0
        };
        let data_bytes = if self.should_grant_credit(budget) {
            self.grantable_within_window(budget).min(budget.available_bytes())
        } else {
            0
        };
        self.offer_frames_awaiting_credit -= offer_frames;
        self.outstanding_bytes += data_bytes.cast_signed();
        self.receive_credit += data_bytes.cast_signed();
        (offer_frames > 0 || data_bytes > 0).then_some(SessionFrame::Credit { offer_frames, data_bytes })
    }

    /// Applies credit from the peer. Returns an error if it would exceed a window.
    pub fn handle_credit(&mut self, offer_frames: u32, data_bytes: u64) -> Result<(), SessionError> {
        let in_flight = self.offer_frames_in_flight.checked_sub(offer_frames);
        self.last_grant_bytes = if data_bytes > 0 { data_bytes } else { self.last_grant_bytes };
        let send_credit = i64::try_from(data_bytes)
            .ok()
            .and_then(|granted_bytes| self.send_credit.checked_add(granted_bytes));
        let (Some(in_flight), Some(send_credit)) =
            (in_flight, send_credit.filter(|credit| *credit <= Windows::MAX.data_bytes.cast_signed()))
        else {
            return Err(SessionError::Protocol("credit exceeds the window"));
        };
        (self.offer_frames_in_flight, self.send_credit) = (in_flight, send_credit);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DATA_WINDOW: u64 = Windows::MIN.data_bytes;
    const FRAME_BYTES: u64 = 128 << 10;
    const THROTTLED: RepairBudget = RepairBudget {
        slice_bytes: FRAME_BYTES,
        windows: Windows { data_bytes: INITIAL_DATA_WINDOW, ..Windows::MIN },
        ..RepairBudget::UNLIMITED
    };

    /// Sends frames until the credit runs out, and returns the number of bytes sent.
    fn send_until_blocked(sender: &mut FlowControl, receiver: &mut FlowControl) -> u64 {
        let mut sent = 0;
        while sender.can_send_data() {
            sender.record_data_sent(FRAME_BYTES);
            receiver.record_data_received(FRAME_BYTES).unwrap();
            receiver.record_data_processed(FRAME_BYTES);
            sent += FRAME_BYTES;
        }
        sent
    }

    fn transfer_credit(receiver: &mut FlowControl, sender: &mut FlowControl, budget: RepairBudget) -> u64 {
        match receiver.grant_credit(budget) {
            Some(SessionFrame::Credit { offer_frames, data_bytes }) => {
                sender.handle_credit(offer_frames, data_bytes).unwrap();
                data_bytes
            }
            _ => 0,
        }
    }

    #[test]
    fn grants_the_full_window_only_once_enough_data_flows() {
        let (mut sender, mut receiver) = (FlowControl::default(), FlowControl::default());
        sender.record_data_sent(FRAME_BYTES);
        receiver.record_data_received(FRAME_BYTES).unwrap();
        receiver.record_data_processed(FRAME_BYTES);
        assert_eq!(receiver.grant_credit(RepairBudget::UNLIMITED), None);
        assert_eq!(send_until_blocked(&mut sender, &mut receiver), INITIAL_DATA_WINDOW - FRAME_BYTES);
        assert_eq!(transfer_credit(&mut receiver, &mut sender, RepairBudget::UNLIMITED), DATA_WINDOW);
        assert_eq!(send_until_blocked(&mut sender, &mut receiver), DATA_WINDOW);
        assert_eq!(transfer_credit(&mut receiver, &mut sender, RepairBudget::UNLIMITED), DATA_WINDOW);
    }

    #[test]
    fn data_in_flight_follows_the_window_in_both_directions() {
        let (mut sender, mut receiver) = (FlowControl::default(), FlowControl::default());
        send_until_blocked(&mut sender, &mut receiver);
        for windows in [Windows::MIN, Windows::MAX, Windows::MIN] {
            transfer_credit(&mut receiver, &mut sender, RepairBudget { windows, ..RepairBudget::UNLIMITED });
            assert_eq!(send_until_blocked(&mut sender, &mut receiver), windows.data_bytes);
        }
    }

    #[test]
    fn both_sides_allow_a_large_window_only_for_small_offers() {
        for (first_large_frame, expected_count) in [(0, 8), (20, 21), (99, 32)] {
            let (mut sender, mut receiver) = (FlowControl::default(), FlowControl::default());
            sender.set_offer_window(Windows::MAX.offer_frames);
            for frame in 0..expected_count {
                let bytes = SMALL_OFFER_FRAME_BYTES + usize::from(frame >= first_large_frame);
                assert!(sender.can_send_offers());
                sender.record_offers_sent(bytes);
                receiver.record_offers_received(bytes).unwrap();
            }
            assert!(!sender.can_send_offers() && receiver.record_offers_received(1).is_err());
        }
    }

    #[test]
    fn throttled_receiver_grants_one_slice_at_a_time() {
        let (mut sender, mut receiver) = (FlowControl::default(), FlowControl::default());
        send_until_blocked(&mut sender, &mut receiver);
        for _ in 0..100 {
            assert!(receiver.should_grant_credit(THROTTLED));
            assert_eq!(
                transfer_credit(&mut receiver, &mut sender, RepairBudget { is_ready: false, ..THROTTLED }),
                0
            );
            assert_eq!(transfer_credit(&mut receiver, &mut sender, THROTTLED), FRAME_BYTES);
            assert_eq!(send_until_blocked(&mut sender, &mut receiver), FRAME_BYTES);
        }
        // A throttled receiver grants no more than the budget's window, even if it has more credit available.
        let mut granted = 0;
        while receiver.should_grant_credit(THROTTLED) {
            granted += transfer_credit(&mut receiver, &mut sender, THROTTLED);
        }
        assert_eq!(granted, INITIAL_DATA_WINDOW);
    }

    #[test]
    fn rejects_flow_control_violations() {
        let mut receiver = FlowControl::default();
        assert!(receiver.record_data_received(DATA_FRAME_MAX + 1).is_err());
        receiver.record_data_received(DATA_FRAME_MAX).unwrap();
        assert!(receiver.record_data_received(1).is_err());
        let mut sender = FlowControl::default();
        assert!(sender.handle_credit(1, 0).is_err());
        assert!(sender.handle_credit(0, Windows::MAX.data_bytes).is_err());
        assert!(sender.handle_credit(0, u64::MAX).is_err());
        sender.handle_credit(0, Windows::MAX.data_bytes - INITIAL_DATA_WINDOW).unwrap();
    }
}
