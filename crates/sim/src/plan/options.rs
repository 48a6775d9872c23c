//! Clients that want more than the node they ask: several members that take part, conditions, and to read what they have seen.

use std::num::NonZeroU16;
use std::time::Duration;

use model::HowMany;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt};

use crate::client::{Condition, Op, OpKind, Options};
use crate::host::HostId;

/// Values of writers that compete, beside those of all other requests.
const COMPETING_FROM: u64 = 40_000;

/// In half of all runs half of the requests have options, and several write on one condition at one node.
pub(super) fn draw(count: u16, end: Duration, ops: &mut Vec<(Duration, Op)>, rng: &mut StdRng) {
    if rng.random_ratio(1, 2) {
        return;
    }
    for (_, op) in ops.iter_mut() {
        if rng.random_ratio(1, 2) {
            op.options = Some(options(op.kind, rng));
        }
    }
    for race in 0..rng.random_range(0..4) {
        ops.extend(competing(count, end, COMPETING_FROM + race * 100, rng));
    }
    for _ in 0..rng.random_range(0..12) {
        ops.extend(write_and_read(count, end, rng));
    }
    ops.sort_by_key(|(at, _)| *at);
}

fn options(kind: OpKind, rng: &mut StdRng) -> Options {
    let two = HowMany::Members(NonZeroU16::MIN.saturating_add(1));
    let reads = matches!(kind, OpKind::Get | OpKind::GetAll);
    let members = [HowMany::Quorum, HowMany::Quorum, HowMany::default(), two, HowMany::All];
    let members = *members.choose(rng).unwrap_or(&HowMany::Quorum);
    let condition = match rng.random_range(0..8) {
        _ if reads => None,
        0 => Some(Condition::New),
        1 => Some(Condition::Same { with_token: rng.random() }),
        _ => None,
    };
    Options { members, timeout: waiting(rng), condition }
}

fn waiting(rng: &mut impl Rng) -> Duration {
    Duration::from_millis(*[40, 400, 5_000, 5_000].choose(rng).unwrap_or(&5_000))
}

/// Several write one key at one node within milliseconds, on the condition that it is new, or as one of them has just read it.
fn competing(count: u16, end: Duration, first: u64, rng: &mut StdRng) -> Vec<(Duration, Op)> {
    let begin = Duration::from_micros(rng.random_range(2_000_000..end.as_micros() as u64));
    let (host, key) = (HostId(rng.random_range(1..=count)), rng.random_range(0..8));
    let condition = match rng.random::<bool>() {
        true => Condition::New,
        false => Condition::Same { with_token: rng.random() },
    };
    let token = (condition != Condition::New).then_some(0);
    let read = Op { host, key, kind: OpKind::GetAll, token: None, options: None };
    let mut write = |number: u64| {
        let options = Options { condition: Some(condition), ..options(OpKind::Put(number), rng) };
        let at = begin + Duration::from_micros(1 + rng.random_range(0..20_000));
        (at, Op { host, key, kind: OpKind::Put(number), token, options: Some(options) })
    };
    let writes: Vec<_> = (first..first + 6).map(&mut write).collect();
    std::iter::once((begin, read)).chain(writes).collect()
}

/// A write that most are to have, and reads of most at other nodes soon after.
fn write_and_read(count: u16, end: Duration, rng: &mut StdRng) -> Vec<(Duration, Op)> {
    let begin = Duration::from_micros(rng.random_range(2_000_000..end.as_micros() as u64));
    let key = rng.random_range(0..8);
    let options = Options::of(HowMany::Quorum);
    let mut op = |kind, after: u64| {
        let host = HostId(rng.random_range(1..=count));
        (begin + Duration::from_millis(after), Op { host, key, kind, token: None, options: Some(options) })
    };
    let number = begin.as_micros() as u64 + 1_000_000;
    vec![
        op(OpKind::Put(number), 0),
        op(OpKind::Get, 5),
        op(OpKind::GetAll, 50),
        op(OpKind::Get, 400),
        op(OpKind::GetAll, 2_000),
    ]
}
