//! Charges a connection's large buffers to a shared budget.

use listener::{BudgetExhausted, BudgetReservation, MemoryBudget, Requester};

/// A buffer up to this size is not charged, because the limit on connections bounds the total.
const UNCHARGED_BYTES_MAX: usize = 64 * 1024;

/// The share of a budget that one buffer holds.
pub(crate) struct MemoryCharge {
    budget: MemoryBudget,
    client: Requester,
    reservation: Option<BudgetReservation>,
}

impl MemoryCharge {
    pub fn new(budget: &MemoryBudget, client: Requester) -> Self {
        Self { budget: budget.clone(), client, reservation: None }
    }

    /// Records the buffer's size. The charge never shrinks until the buffer is small again.
    pub fn set(&mut self, bytes: usize) -> Result<(), BudgetExhausted> {
        if bytes <= UNCHARGED_BYTES_MAX {
            self.reservation = None;
            return Ok(());
        }
        let reservation =
            self.reservation.get_or_insert_with(|| self.budget.empty_reservation(self.client.clone()));
        self.budget.grow(reservation, bytes)
    }
}
