//! What all clients share, and how much of it each may have.
//!
//! The bodies of requests and answers share memory: each takes what it needs, and is refused where nothing is left. Of that
//! memory, and of connections, an address has a part only, so that none has it all.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};

use axum::body::{Body, HttpBody};
use axum::response::Response;
use bytes::Bytes;
use hyper::body::{Frame, SizeHint};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::problem::{Problem, overloaded};

/// The unit in which it is handed out, in bytes.
const UNIT_BYTES: usize = 1_024;

/// So many bytes for all requests together; three quarters of them for those of one address.
#[derive(Debug)]
pub(crate) struct BodyBudget {
    available: Arc<Semaphore>,
    total_units: usize,
    address_limits: AddressLimits,
}

/// A part of it, given back when dropped.
#[derive(Debug)]
pub(crate) struct BudgetReservation {
    units: Option<OwnedSemaphorePermit>,
    address_permit: Option<AddressPermit>,
}

impl BodyBudget {
    pub fn new(bytes: usize) -> BodyBudget {
        let units_max = Semaphore::MAX_PERMITS.min(u32::MAX as usize);
        let units = bytes.div_ceil(UNIT_BYTES).clamp(1, units_max);
        BodyBudget {
            available: Arc::new(Semaphore::new(units)),
            total_units: units,
            address_limits: AddressLimits::new(units - units / 4),
        }
    }

    /// A share of nothing yet, for a request of this address.
    pub fn empty_reservation(&self, client_ip: Option<IpAddr>) -> BudgetReservation {
        BudgetReservation {
            units: None,
            address_permit: client_ip.map(|address| self.address_limits.empty_permit(address)),
        }
    }

    /// Makes a share one for so many bytes; for more than there are, all of them.
    pub fn grow(&self, reservation: &mut BudgetReservation, bytes: usize) -> Result<(), Problem> {
        let reserved = reservation.units.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let additional = bytes.div_ceil(UNIT_BYTES).min(self.total_units).saturating_sub(reserved);
        if additional == 0 {
            return Ok(());
        }
        let permits = u32::try_from(additional).unwrap_or(u32::MAX);
        let units = Arc::clone(&self.available).try_acquire_many_owned(permits).map_err(|_| overloaded())?;
        if reservation.address_permit.as_mut().is_some_and(|permit| !permit.try_grow(additional)) {
            return Err(overloaded());
        }
        match &mut reservation.units {
            Some(existing) => existing.merge(units),
            None => reservation.units = Some(units),
        }
        Ok(())
    }
}

// Answers on their way to slow readers: their memory is bounded, as that of bodies on their way in is.

/// Shorter answers are not counted: the connection's own buffers take more.
const BUDGETED_RESPONSE_BYTES_MIN: usize = 64 * 1024;

/// Counts a long answer to this address until it was written or thrown away, or refuses it. Streams have places of their own.
pub(crate) fn charge_response(
    response: Response,
    client_ip: Option<IpAddr>,
    budget: &BodyBudget,
) -> Result<Response, Problem> {
    let length = response.body().size_hint().exact().and_then(|length| usize::try_from(length).ok());
    let Some(length) = length.filter(|length| *length >= BUDGETED_RESPONSE_BYTES_MIN) else {
        return Ok(response);
    };
    let mut reservation = budget.empty_reservation(client_ip);
    budget.grow(&mut reservation, length)?;
    Ok(response.map(|body| Body::new(BudgetedBody { body, reservation: Arc::new(reservation) })))
}

/// A body whose bytes hold a share of the memory for answers.
struct BudgetedBody {
    body: Body,
    reservation: Arc<BudgetReservation>,
}

impl HttpBody for BudgetedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let reservation = Arc::clone(&self.reservation);
        Pin::new(&mut self.body).poll_frame(context).map_ok(|frame| {
            // The connection keeps these bytes longer than the body.
            frame.map_data(|data| Bytes::from_owner(BudgetedBytes { data, _reservation: reservation }))
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

struct BudgetedBytes {
    data: Bytes,
    _reservation: Arc<BudgetReservation>,
}

impl AsRef<[u8]> for BudgetedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

// How much each address has.

/// What each address has.
#[derive(Debug, Clone)]
pub(crate) struct AddressLimits {
    counts: Arc<Mutex<HashMap<IpAddr, usize>>>,
    per_address_max: usize,
}

/// What is counted for an address, until it is dropped.
#[derive(Debug)]
pub(crate) struct AddressPermit {
    limits: AddressLimits,
    address: IpAddr,
    count: usize,
}

impl AddressLimits {
    pub fn new(per_address_max: usize) -> Self {
        AddressLimits { counts: Arc::default(), per_address_max }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<IpAddr, usize>> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// One more; none where that address has as many as it may.
    pub fn try_acquire(&self, address: IpAddr) -> Option<AddressPermit> {
        let mut permit = self.empty_permit(address);
        permit.try_grow(1).then_some(permit)
    }

    /// Nothing so far.
    pub fn empty_permit(&self, address: IpAddr) -> AddressPermit {
        AddressPermit { limits: self.clone(), address: client_network(address), count: 0 }
    }
}

impl AddressPermit {
    /// So many more, if the address may have them beside what it has otherwise. An only one may be of any size.
    pub fn try_grow(&mut self, additional: usize) -> bool {
        let mut counts = self.limits.lock();
        let address_total = counts.entry(self.address).or_default();
        if *address_total > self.count && *address_total + additional > self.limits.per_address_max {
            return false;
        }
        *address_total += additional;
        self.count += additional;
        true
    }
}

impl Drop for AddressPermit {
    fn drop(&mut self) {
        let mut counts = self.limits.lock();
        if let Some(address_total) = counts.get_mut(&self.address) {
            *address_total -= self.count;
            if *address_total == 0 {
                counts.remove(&self.address);
            }
        }
    }
}

/// Whom an address stands for: of IPv6 everybody has a whole network.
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
        let budget = BodyBudget::new(8 * UNIT_BYTES);
        let reserve = |client_ip: Option<u8>, units: usize| {
            let mut reservation =
                budget.empty_reservation(client_ip.map(|last_octet| [10, 0, 0, last_octet].into()));
            budget.grow(&mut reservation, units * UNIT_BYTES).map(|()| reservation)
        };
        let mut reservation = reserve(None, 1).unwrap();
        budget.grow(&mut reservation, 5 * UNIT_BYTES - 1).unwrap();
        budget.grow(&mut reservation, UNIT_BYTES).unwrap();
        assert!(reserve(None, 4).is_err() && reserve(None, 3).is_ok());
        drop(reservation);
        let first_client = reserve(Some(1), 5).unwrap();
        assert!(reserve(Some(1), 2).is_err(), "three quarters are for one address");
        assert!(reserve(Some(2), 3).is_ok() && reserve(Some(1), 1).is_ok());
        drop(first_client);
        assert!(reserve(Some(1), 100).is_ok(), "more than there is takes all there is");
    }

    #[test]
    fn enforces_per_address_limit() {
        let limits = AddressLimits::new(2);
        let [first, second] = [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from);
        let permits = [limits.try_acquire(first).unwrap(), limits.try_acquire(first).unwrap()];
        assert!(limits.try_acquire(first).is_none() && limits.try_acquire(second).is_some());
        drop(permits);
        let mut large = limits.try_acquire(first).unwrap();
        assert!(large.try_grow(7) && limits.try_acquire(first).is_none(), "an only one may be of any size");
        drop((large, limits.empty_permit(second)));
        assert!(limits.lock().is_empty(), "what has ended is forgotten");
        let [first, same_network, second, mapped] =
            ["2001:db8::1", "2001:db8::ffff:1", "2001:db8:0:1::1", "::ffff:10.0.0.1"]
                .map(|text| client_network(text.parse().unwrap()));
        assert!(first == same_network && first != second && mapped == IpAddr::from([10, 0, 0, 1]));
    }
}
