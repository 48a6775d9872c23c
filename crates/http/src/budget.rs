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
    free: Arc<Semaphore>,
    units: usize,
    addresses: AddressLimits,
}

/// A part of it, given back when dropped.
#[derive(Debug)]
pub(crate) struct BudgetShare {
    units: Option<OwnedSemaphorePermit>,
    counted: Option<AddressCount>,
}

impl BodyBudget {
    pub fn new(bytes: usize) -> BodyBudget {
        let most = Semaphore::MAX_PERMITS.min(u32::MAX as usize);
        let units = bytes.div_ceil(UNIT_BYTES).clamp(1, most);
        BodyBudget {
            free: Arc::new(Semaphore::new(units)),
            units,
            addresses: AddressLimits::new(units - units / 4),
        }
    }

    /// A share of nothing yet, for a request of this address.
    pub fn share(&self, caller: Option<IpAddr>) -> BudgetShare {
        BudgetShare { units: None, counted: caller.map(|address| self.addresses.none_yet(address)) }
    }

    /// Makes a share one for so many bytes; for more than there are, all of them.
    pub fn grow(&self, share: &mut BudgetShare, bytes: usize) -> Result<(), Problem> {
        let held = share.units.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let more = bytes.div_ceil(UNIT_BYTES).min(self.units).saturating_sub(held);
        if more == 0 {
            return Ok(());
        }
        let wanted = u32::try_from(more).unwrap_or(u32::MAX);
        let units = Arc::clone(&self.free).try_acquire_many_owned(wanted).map_err(|_| overloaded())?;
        if share.counted.as_mut().is_some_and(|counted| !counted.add(more)) {
            return Err(overloaded());
        }
        match &mut share.units {
            Some(held) => held.merge(units),
            None => share.units = Some(units),
        }
        Ok(())
    }
}

// Answers on their way to slow readers: their memory is bounded, as that of bodies on their way in is.

/// Shorter answers are not counted: the connection's own buffers take more.
const COUNTED_BYTES_MIN: usize = 64 * 1024;

/// Counts a long answer to this address until it was written or thrown away, or refuses it. Streams have places of their own.
pub(crate) fn counted(
    response: Response,
    caller: Option<IpAddr>,
    memory: &BodyBudget,
) -> Result<Response, Problem> {
    let length = response.body().size_hint().exact().and_then(|length| usize::try_from(length).ok());
    let Some(length) = length.filter(|length| *length >= COUNTED_BYTES_MIN) else { return Ok(response) };
    let mut share = memory.share(caller);
    memory.grow(&mut share, length)?;
    Ok(response.map(|body| Body::new(CountedBody { body, share: Arc::new(share) })))
}

/// A body whose bytes hold a share of the memory for answers.
struct CountedBody {
    body: Body,
    share: Arc<BudgetShare>,
}

impl HttpBody for CountedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let share = Arc::clone(&self.share);
        Pin::new(&mut self.body).poll_frame(context).map_ok(|frame| {
            // The connection keeps these bytes longer than the body.
            frame.map_data(|data| Bytes::from_owner(Held { data, _share: share }))
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

struct Held {
    data: Bytes,
    _share: Arc<BudgetShare>,
}

impl AsRef<[u8]> for Held {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

// How much each address has.

/// What each address has.
#[derive(Debug, Clone)]
pub(crate) struct AddressLimits {
    counts: Arc<Mutex<HashMap<IpAddr, usize>>>,
    each_max: usize,
}

/// What is counted for an address, until it is dropped.
#[derive(Debug)]
pub(crate) struct AddressCount {
    limits: AddressLimits,
    address: IpAddr,
    count: usize,
}

impl AddressLimits {
    pub fn new(each_max: usize) -> Self {
        AddressLimits { counts: Arc::default(), each_max }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<IpAddr, usize>> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// One more; none where that address has as many as it may.
    pub fn enter(&self, address: IpAddr) -> Option<AddressCount> {
        let mut counted = self.none_yet(address);
        counted.add(1).then_some(counted)
    }

    /// Nothing so far.
    pub fn none_yet(&self, address: IpAddr) -> AddressCount {
        AddressCount { limits: self.clone(), address: network(address), count: 0 }
    }
}

impl AddressCount {
    /// So many more, if the address may have them beside what it has otherwise. An only one may be of any size.
    pub fn add(&mut self, more: usize) -> bool {
        let mut counts = self.limits.lock();
        let all = counts.entry(self.address).or_default();
        if *all > self.count && *all + more > self.limits.each_max {
            return false;
        }
        *all += more;
        self.count += more;
        true
    }
}

impl Drop for AddressCount {
    fn drop(&mut self) {
        let mut counts = self.limits.lock();
        if let Some(all) = counts.get_mut(&self.address) {
            *all -= self.count;
            if *all == 0 {
                counts.remove(&self.address);
            }
        }
    }
}

/// Whom an address stands for: of IPv6 everybody has a whole network.
pub(crate) fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_taken_is_missing_until_it_is_given_back() {
        let memory = BodyBudget::new(8 * UNIT_BYTES);
        let take = |caller: Option<u8>, units: usize| {
            let mut share = memory.share(caller.map(|last| [10, 0, 0, last].into()));
            memory.grow(&mut share, units * UNIT_BYTES).map(|()| share)
        };
        let mut share = take(None, 1).unwrap();
        memory.grow(&mut share, 5 * UNIT_BYTES - 1).unwrap();
        memory.grow(&mut share, UNIT_BYTES).unwrap();
        assert!(take(None, 4).is_err() && take(None, 3).is_ok());
        drop(share);
        let of_one = take(Some(1), 5).unwrap();
        assert!(take(Some(1), 2).is_err(), "three quarters are for one address");
        assert!(take(Some(2), 3).is_ok() && take(Some(1), 1).is_ok());
        drop(of_one);
        assert!(take(Some(1), 100).is_ok(), "more than there is takes all there is");
    }

    #[test]
    fn an_address_has_its_share_and_no_more() {
        let limits = AddressLimits::new(2);
        let [one, other] = [[10, 0, 0, 1], [10, 0, 0, 2]].map(IpAddr::from);
        let held = [limits.enter(one).unwrap(), limits.enter(one).unwrap()];
        assert!(limits.enter(one).is_none() && limits.enter(other).is_some());
        drop(held);
        let mut large = limits.enter(one).unwrap();
        assert!(large.add(7) && limits.enter(one).is_none(), "an only one may be of any size");
        drop((large, limits.none_yet(other)));
        assert!(limits.lock().is_empty(), "what has ended is forgotten");
        let [one, same, other, mapped] =
            ["2001:db8::1", "2001:db8::ffff:1", "2001:db8:0:1::1", "::ffff:10.0.0.1"]
                .map(|text| network(text.parse().unwrap()));
        assert!(one == same && one != other && mapped == IpAddr::from([10, 0, 0, 1]));
    }
}
