//! How much may be on its way: credit, which the receiver gives back as it takes things in.
//!
//! Names count in frames, data in bytes. It holds for the whole session, both searches of it. Data begins with a small
//! part of its window; the rest is given once data comes, in slices where the receiver is held back, so that no more
//! than a slice ever comes at once.

use super::SessionError;
use super::frames::SessionFrame;

/// Names frames that may be on their way.
const OFFER_WINDOW: u32 = 8;
/// Bytes of data that may be on their way: at 100 ms there and back, 40 MB a second.
const DATA_WINDOW: u64 = 4 << 20;
/// ... as long as no credit was given.
const INITIAL_DATA_WINDOW: u64 = 512 << 10;
/// A frame may begin while any credit is left, so one of them may go beyond the window. None is longer than this.
pub const DATA_FRAME_MAX: u64 = 1 << 20;
/// Credit is given back in parts of this size, or of a slice if that is less: a small session needs none.
const OFFER_CREDIT_BATCH: u32 = 2;
const DATA_CREDIT_BATCH: u64 = DATA_WINDOW / 32;

/// How much repair may be done in one step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RepairBudget {
    /// Whether any may be done now: else no data is made and no credit for data is given.
    pub is_ready: bool,
    /// Bytes that may be sent, and bytes that credit may be given for, in one step; the last frame may go beyond.
    pub slice_bytes: u64,
    /// Bytes that credit may be given for before they come.
    pub window_bytes: u64,
}

/// The credit of one side.
#[derive(Debug)]
pub struct FlowControl {
    offers_in_flight: u32,
    offers_received: u32,
    offers_processed: u32,
    /// Bytes that may still be sent, and that may still come; below zero by what a last frame had beyond.
    send_credit: i64,
    receive_credit: i64,
    /// The last credit.
    last_credit: u64,
    /// Bytes that credit may be given for.
    grantable_bytes: u64,
    /// Half of the first credit was used: there is enough data for more to be worth a frame.
    is_streaming: bool,
}

impl RepairBudget {
    /// As much as can be.
    pub const UNLIMITED: Self = Self { is_ready: true, slice_bytes: u64::MAX, window_bytes: u64::MAX };

    /// Bytes of data that may be sent now.
    pub fn available_bytes(self) -> u64 {
        if self.is_ready { self.slice_bytes } else { 0 }
    }
}

impl Default for FlowControl {
    fn default() -> Self {
        Self {
            offers_in_flight: 0,
            offers_received: 0,
            offers_processed: 0,
            send_credit: INITIAL_DATA_WINDOW.cast_signed(),
            receive_credit: INITIAL_DATA_WINDOW.cast_signed(),
            last_credit: INITIAL_DATA_WINDOW,
            grantable_bytes: DATA_WINDOW - INITIAL_DATA_WINDOW,
            is_streaming: false,
        }
    }
}

impl FlowControl {
    /// Whether a frame of names may be sent.
    pub fn can_send_offers(&self) -> bool {
        self.offers_in_flight < OFFER_WINDOW
    }

    /// A frame of names is sent.
    pub fn record_offers_sent(&mut self) {
        self.offers_in_flight += 1;
    }

    /// Whether a frame of data may be sent.
    pub fn can_send_data(&self) -> bool {
        self.send_credit > 0
    }

    /// For how many bytes the other side gave credit last: so much it takes in at a time.
    pub fn last_credit(&self) -> u64 {
        self.last_credit
    }

    /// A frame of data is sent, with so many bytes, [`DATA_FRAME_MAX`] at most.
    pub fn record_data_sent(&mut self, bytes: u64) {
        self.send_credit -= bytes.cast_signed();
    }

    /// A frame of names came.
    pub fn record_offers_received(&mut self) -> Result<(), SessionError> {
        self.offers_received += 1;
        if self.offers_received > OFFER_WINDOW {
            return Err(SessionError::Protocol("names beyond the credit given"));
        }
        Ok(())
    }

    /// A frame of data came.
    pub fn record_data_received(&mut self, bytes: u64) -> Result<(), SessionError> {
        if bytes > DATA_FRAME_MAX || self.receive_credit <= 0 {
            return Err(SessionError::Protocol("data beyond the credit given"));
        }
        self.receive_credit -= bytes.cast_signed();
        self.is_streaming |= self.receive_credit <= (INITIAL_DATA_WINDOW / 2).cast_signed();
        Ok(())
    }

    /// A frame of names that came is dealt with.
    pub fn record_offers_processed(&mut self) {
        self.offers_processed += 1;
    }

    /// Data that came is stored, or kept for its end to come.
    pub fn record_data_processed(&mut self, bytes: u64) {
        self.grantable_bytes += bytes;
    }

    /// Whether there is data to give credit for, as soon as that may be done.
    pub fn should_grant_credit(&self, budget: RepairBudget) -> bool {
        self.is_streaming && self.grantable_within_window(budget) >= DATA_CREDIT_BATCH.min(budget.slice_bytes)
    }

    /// Bytes that credit may be given for without going beyond the window.
    fn grantable_within_window(&self, budget: RepairBudget) -> u64 {
        let window = i64::try_from(budget.window_bytes).unwrap_or(i64::MAX);
        let free_window = window.saturating_sub(self.receive_credit.max(0));
        self.grantable_bytes.min(u64::try_from(free_window).unwrap_or(0))
    }

    /// What to tell the other side.
    pub fn grant_credit(&mut self, budget: RepairBudget) -> Option<SessionFrame> {
        let offer_frames = if self.offers_processed >= OFFER_CREDIT_BATCH {
            std::mem::take(&mut self.offers_processed)
        } else {
            0
        };
        let data_bytes = if self.should_grant_credit(budget) {
            self.grantable_within_window(budget).min(budget.available_bytes())
        } else {
            0
        };
        self.offers_received -= offer_frames;
        self.grantable_bytes -= data_bytes;
        self.receive_credit += data_bytes.cast_signed();
        (offer_frames > 0 || data_bytes > 0).then_some(SessionFrame::Credit { offer_frames, data_bytes })
    }

    /// The other side has taken in so much.
    pub fn handle_credit(&mut self, offer_frames: u32, data_bytes: u64) -> Result<(), SessionError> {
        let in_flight = self.offers_in_flight.checked_sub(offer_frames);
        self.last_credit = if data_bytes > 0 { data_bytes } else { self.last_credit };
        let send_credit =
            i64::try_from(data_bytes).ok().and_then(|send_credit| self.send_credit.checked_add(send_credit));
        let (Some(in_flight), Some(send_credit)) =
            (in_flight, send_credit.filter(|credit| *credit <= DATA_WINDOW.cast_signed()))
        else {
            return Err(SessionError::Protocol("credit for what was not sent"));
        };
        (self.offers_in_flight, self.send_credit) = (in_flight, send_credit);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FRAME_BYTES: u64 = 128 << 10;
    const THROTTLED: RepairBudget =
        RepairBudget { is_ready: true, slice_bytes: FRAME_BYTES, window_bytes: INITIAL_DATA_WINDOW };

    /// Sends what may be sent; gives the bytes.
    fn send_until_blocked(from: &mut FlowControl, to: &mut FlowControl) -> u64 {
        let mut sent = 0;
        while from.can_send_data() {
            from.record_data_sent(FRAME_BYTES);
            to.record_data_received(FRAME_BYTES).unwrap();
            to.record_data_processed(FRAME_BYTES);
            sent += FRAME_BYTES;
        }
        sent
    }

    fn transfer_credit(from: &mut FlowControl, to: &mut FlowControl, budget: RepairBudget) -> u64 {
        match from.grant_credit(budget) {
            Some(SessionFrame::Credit { offer_frames, data_bytes }) => {
                to.handle_credit(offer_frames, data_bytes).unwrap();
                data_bytes
            }
            _ => 0,
        }
    }

    #[test]
    fn small_session_needs_no_credit_and_large_one_opens_window() {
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
        // While it is held back, no more is let out than its window, however much is owed.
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
