//! Limits on concurrent requests and their memory, in total and for each client address.
//!
//! A request reserves memory from a shared budget, and is rejected if the budget is exhausted. Each client address is
//! limited to a share of that memory and a share of the server's connections, so that one client cannot starve the
//! others.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use parking_lot::Mutex;
use service::{Resource, ServiceError, SharePermit, ShareShortage};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::Requester;

/// The limits on requests. Clones share them.
#[derive(Debug, Clone)]
pub struct RequestLimits {
    requests_max: usize,
    /// Has one permit for each request that may run concurrently.
    pub permits: Arc<Semaphore>,
    /// The memory for requests that are being received or processed.
    pub request_memory: MemoryBudget,
    /// The memory for large responses that are waiting to be sent.
    pub response_memory: MemoryBudget,
}

impl Default for RequestLimits {
    fn default() -> Self {
        Self::new(1_024, 256 * 1024 * 1024)
    }
}

impl RequestLimits {
    /// Creates the limits. Requests and responses each get `memory_bytes`.
    pub fn new(requests_max: usize, memory_bytes: usize) -> Self {
        let requests_max = requests_max.clamp(1, Semaphore::MAX_PERMITS);
        Self {
            requests_max,
            permits: Arc::new(Semaphore::new(requests_max)),
            request_memory: MemoryBudget::new(Resource::RequestMemory, memory_bytes),
            response_memory: MemoryBudget::new(Resource::ResponseMemory, memory_bytes),
        }
    }

    /// Gives responses a budget of another size.
    #[must_use]
    pub fn with_response_memory(self, bytes: usize) -> Self {
        Self { response_memory: MemoryBudget::new(Resource::ResponseMemory, bytes), ..self }
    }

    /// Returns the number of permits in use, and the total number of permits.
    pub fn permit_usage(&self) -> (usize, usize) {
        (self.requests_max - self.permits.available_permits(), self.requests_max)
    }
}

/// The error for a reservation that exceeds a budget, or the client's share of it.
#[derive(Debug, Clone)]
pub enum BudgetExhausted {
    /// The node or the client's address has reached its limit.
    Full,
    ShareReached(ShareShortage),
}

impl BudgetExhausted {
    /// Returns the error for a request that fails for this reason.
    pub fn refuse(self) -> ServiceError {
        match self {
            Self::Full => ServiceError::Overloaded,
            Self::ShareReached(shortage) => shortage.refuse(),
        }
    }
}

/// A budget counts memory in *units* of this size. Each unit is one semaphore permit.
const UNIT_BYTES: usize = 1_024;

/// A memory budget shared by all requests. The requests from one address may use three quarters of it, and those of one token
/// its share.
#[derive(Debug, Clone)]
pub struct MemoryBudget {
    resource: Resource,
    available_units: Arc<Semaphore>,
    total_units: usize,
    address_limits: AddressLimits,
}

/// Memory reserved from a budget. It is released on drop.
pub struct BudgetReservation {
    requester: Requester,
    share_permit: Option<SharePermit>,
    memory_permit: Option<OwnedSemaphorePermit>,
    /// The same units, counted towards the limit of the client's address.
    address_permit: Option<AddressPermit>,
}

impl MemoryBudget {
    pub fn new(resource: Resource, bytes: usize) -> MemoryBudget {
        let units_max = Semaphore::MAX_PERMITS.min(u32::MAX as usize);
        let units = bytes.div_ceil(UNIT_BYTES).clamp(1, units_max);
        MemoryBudget {
            resource,
            available_units: Arc::new(Semaphore::new(units)),
            total_units: units,
            address_limits: AddressLimits::new(units - units / 4),
        }
    }

    /// Returns a reservation of zero bytes for a request from this client.
    pub fn empty_reservation(&self, requester: Requester) -> BudgetReservation {
        BudgetReservation {
            memory_permit: None,
            address_permit: requester.address.map(|address| self.address_limits.empty_permit(address)),
            share_permit: None,
            requester,
        }
    }

    /// Grows a reservation to a total of `bytes`, or to the size of the whole budget if that is smaller.
    pub fn grow(&self, reservation: &mut BudgetReservation, bytes: usize) -> Result<(), BudgetExhausted> {
        let reserved_units = reservation.memory_permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let additional_units =
            bytes.div_ceil(UNIT_BYTES).min(self.total_units).saturating_sub(reserved_units);
        if additional_units == 0 {
            return Ok(());
        }
        let permit_count = u32::try_from(additional_units).unwrap_or(u32::MAX);
        let additional_permit = Arc::clone(&self.available_units)
            .try_acquire_many_owned(permit_count)
            .map_err(|_| BudgetExhausted::Full)?;
        if reservation.address_permit.as_mut().is_some_and(|permit| !permit.try_grow(additional_units)) {
            return Err(BudgetExhausted::Full);
        }
        if let Err(error) =
            reservation.requester.charge_token(&mut reservation.share_permit, self.resource, additional_units)
        {
            if let Some(permit) = &mut reservation.address_permit {
                permit.shrink(additional_units);
            }
            return Err(BudgetExhausted::ShareReached(error));
        }
        match &mut reservation.memory_permit {
            Some(existing) => existing.merge(additional_permit),
            None => reservation.memory_permit = Some(additional_permit),
        }
        Ok(())
    }
}

/// Tracks and limits how much of a resource each client address uses. The resource is counted in units, such
/// as connections or kibibytes of memory.
#[derive(Debug, Clone)]
pub(crate) struct AddressLimits {
    usage_by_address: Arc<Mutex<HashMap<IpAddr, usize>>>,
    per_address_max: usize,
}

/// An amount that is charged to an address until the permit is dropped.
#[derive(Debug)]
pub(crate) struct AddressPermit {
    limits: AddressLimits,
    address: IpAddr,
    amount: usize,
}

impl AddressLimits {
    pub fn new(per_address_max: usize) -> Self {
        AddressLimits { usage_by_address: Arc::default(), per_address_max }
    }

    /// Acquires one unit, or returns `None` if the address has reached its limit.
    pub fn try_acquire(&self, address: IpAddr) -> Option<AddressPermit> {
        let mut permit = self.empty_permit(address);
        permit.try_grow(1).then_some(permit)
    }

    /// Returns a permit for zero units, which can be grown later.
    pub fn empty_permit(&self, address: IpAddr) -> AddressPermit {
        AddressPermit { limits: self.clone(), address: client_network(address), amount: 0 }
    }
}

impl AddressPermit {
    /// Adds units to this permit. Returns false and adds nothing if the address would exceed its limit. As an
    /// exception, a permit may exceed the limit if no other permit of its address holds any units. This lets
    /// a single large request succeed.
    pub fn try_grow(&mut self, additional_units: usize) -> bool {
        let mut usage_by_address = self.limits.usage_by_address.lock();
        let address_total = usage_by_address.entry(self.address).or_default();
        let has_other_permits = *address_total > self.amount;
        if has_other_permits && *address_total + additional_units > self.limits.per_address_max {
            return false;
        }
        *address_total += additional_units;
        self.amount += additional_units;
        true
    }

    fn shrink(&mut self, units: usize) {
        self.amount -= units;
        let mut usage_by_address = self.limits.usage_by_address.lock();
        if let Some(address_total) = usage_by_address.get_mut(&self.address) {
            *address_total -= units;
            if *address_total == 0 {
                usage_by_address.remove(&self.address);
            }
        }
    }
}

impl Drop for AddressPermit {
    fn drop(&mut self) {
        self.shrink(self.amount);
    }
}

/// Returns the address that a client's usage is counted against. IPv6 addresses are grouped by /64, because
/// one client usually controls a whole /64 network.
pub(crate) fn client_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reservation_reduces_budget_until_dropped() {
        let budget = MemoryBudget::new(Resource::RequestMemory, 8 * UNIT_BYTES);
        let reserve = |client_ip: Option<u8>, units: usize| {
            let address = client_ip.map(|last_octet| [10, 0, 0, last_octet].into());
            let mut reservation = budget.empty_reservation(Requester::with_token(address, None));
            budget.grow(&mut reservation, units * UNIT_BYTES).map(|()| reservation)
        };
        let mut reservation = reserve(None, 1).unwrap();
        budget.grow(&mut reservation, 5 * UNIT_BYTES - 1).unwrap();
        budget.grow(&mut reservation, UNIT_BYTES).unwrap();
        assert!(reserve(None, 4).is_err() && reserve(None, 3).is_ok());
        drop(reservation);
        let first_client = reserve(Some(1), 5).unwrap();
        assert!(reserve(Some(1), 2).is_err(), "one address may use only three quarters");
        assert!(reserve(Some(2), 3).is_ok() && reserve(Some(1), 1).is_ok());
        drop(first_client);
        assert!(reserve(Some(1), 100).is_ok(), "an oversized reservation is capped at the whole budget");
    }

    #[test]
    fn enforces_per_address_limit() {
        let limits = AddressLimits::new(2);
        let [first, second] = [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from);
        let permits = [limits.try_acquire(first).unwrap(), limits.try_acquire(first).unwrap()];
        assert!(limits.try_acquire(first).is_none() && limits.try_acquire(second).is_some());
        drop(permits);
        let mut large_permit = limits.try_acquire(first).unwrap();
        assert!(
            large_permit.try_grow(7) && limits.try_acquire(first).is_none(),
            "a sole permit may exceed the limit"
        );
        drop((large_permit, limits.empty_permit(second)));
        assert!(limits.usage_by_address.lock().is_empty(), "dropped permits leave no entries");
        let [first, same_network, other_network, ipv4_mapped] =
            ["2001:db8::1", "2001:db8::ffff:1", "2001:db8:0:1::1", "::ffff:10.0.0.1"]
                .map(|text| client_network(text.parse().unwrap()));
        assert!(
            first == same_network && first != other_network && ipv4_mapped == IpAddr::from([10, 0, 0, 1])
        );
    }
}
