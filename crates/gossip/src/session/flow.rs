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

/// The maximum number of offer frames in flight.
const OFFER_WINDOW: u32 = 8;
/// The maximum number of data bytes in flight. This allows 40 MB/s at a round-trip time of 100 ms.
const DATA_WINDOW: u64 = 4 << 20;
/// The data credit that a sender starts with.
const INITIAL_DATA_WINDOW: u64 = 512 << 10;
/// The maximum size of a data frame. A frame can be sent while any credit remains, so the window can be
/// exceeded by up to one frame.
pub const DATA_FRAME_MAX: u64 = 1 << 20;
/// The minimum number of offer frames per grant. Credit is granted in batches, so that a small session needs
/// no credit frames.
const OFFER_CREDIT_BATCH: u32 = 2;
/// The minimum number of data bytes per grant. A throttled receiver uses its slice size if that is smaller.
const DATA_CREDIT_BATCH: u64 = DATA_WINDOW / 32;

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
    /// The maximum data credit that the peer can have outstanding.
    pub window_bytes: u64,
}

/// The flow control state of one side, for both directions.
#[derive(Debug)]
pub struct FlowControl {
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
    /// The data credit that has not been granted to the peer yet.
    grantable_bytes: u64,
    /// Whether the peer has used half of its initial credit. Until then, granting more is not worth a frame.
    is_streaming: bool,
}

impl RepairBudget {
    pub const UNLIMITED: Self =
        Self { is_ready: true, is_paused: false, slice_bytes: u64::MAX, window_bytes: u64::MAX };

    /// Returns the number of data bytes that can be sent now.
    pub fn available_bytes(self) -> u64 {
        if self.is_ready { self.slice_bytes } else { 0 }
    }
}

impl Default for FlowControl {
    fn default() -> Self {
        Self {
            offer_frames_in_flight: 0,
            offer_frames_awaiting_credit: 0,
            offer_frames_processed: 0,
            send_credit: INITIAL_DATA_WINDOW.cast_signed(),
            receive_credit: INITIAL_DATA_WINDOW.cast_signed(),
            last_grant_bytes: INITIAL_DATA_WINDOW,
            grantable_bytes: DATA_WINDOW - INITIAL_DATA_WINDOW,
            is_streaming: false,
        }
    }
}

impl FlowControl {
    pub fn can_send_offers(&self) -> bool {
        self.offer_frames_in_flight < OFFER_WINDOW
    }

    pub fn record_offers_sent(&mut self) {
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
    pub fn record_offers_received(&mut self) -> Result<(), SessionError> {
        self.offer_frames_awaiting_credit += 1;
        if self.offer_frames_awaiting_credit > OFFER_WINDOW {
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
        self.grantable_bytes += bytes;
    }

    /// Returns whether enough data credit has accumulated to be worth a frame. This ignores
    /// `budget.is_ready`.
    pub fn should_grant_credit(&self, budget: RepairBudget) -> bool {
        self.is_streaming && self.grantable_within_window(budget) >= DATA_CREDIT_BATCH.min(budget.slice_bytes)
    }

    /// Returns the data credit that can be granted without exceeding the budget's window.
    fn grantable_within_window(&self, budget: RepairBudget) -> u64 {
        let window = i64::try_from(budget.window_bytes).unwrap_or(i64::MAX);
        let free_window = window.saturating_sub(self.receive_credit.max(0));
        self.grantable_bytes.min(u64::try_from(free_window).unwrap_or(0))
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
        self.grantable_bytes -= data_bytes;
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
            (in_flight, send_credit.filter(|credit| *credit <= DATA_WINDOW.cast_signed()))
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

    const FRAME_BYTES: u64 = 128 << 10;
    const THROTTLED: RepairBudget = RepairBudget {
        slice_bytes: FRAME_BYTES,
        window_bytes: INITIAL_DATA_WINDOW,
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
        assert!(sender.handle_credit(0, DATA_WINDOW).is_err());
        assert!(sender.handle_credit(0, u64::MAX).is_err());
        sender.handle_credit(0, DATA_WINDOW - INITIAL_DATA_WINDOW).unwrap();
    }
}
