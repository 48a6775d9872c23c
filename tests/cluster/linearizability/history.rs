//! Describes conditional writes as operations on a register, and has an outside checker search for their order.

use std::collections::BTreeMap;

use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

/// A value that only one request ever writes.
pub type Value = u64;

/// A write on the condition that the key has the value `expected`. `None` stands for a missing key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Change {
    pub expected: Option<Value>,
    pub new: Option<Value>,
}

/// A request together with its outcome.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    Read(Option<Value>),
    /// A read has found several values, which conditional writes must never leave.
    ReadSiblings,
    /// The write succeeded, with this fencing token.
    Applied(Change, Option<u64>),
    /// The condition did not hold.
    Failed(Change),
    /// The write takes effect at any time after its start, or never.
    Unknown(Change),
}

/// An operation as a client saw it. The times are the values of a counter that all clients share.
#[derive(Debug, Clone)]
pub struct Record {
    pub key: String,
    pub member: usize,
    pub started_at: u64,
    pub ended_at: u64,
    pub operation: Operation,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Register {
    value: Option<Value>,
    /// The fencing token of the last value whose token is known.
    fence: Option<u64>,
    /// Whether all responses have arrived. A write with an unknown outcome that is ordered later never takes effect.
    has_ended: bool,
}

impl Specification for Register {
    type State = Self;
    /// `None` is the end of the history.
    type Operation = Option<Operation>;

    fn init() -> Self {
        Self::default()
    }

    fn apply(operation: &Option<Operation>, state: &Self) -> (bool, Self) {
        match *operation {
            None => (true, Self { has_ended: true, ..*state }),
            Some(Operation::Read(value)) => (state.value == value, *state),
            Some(Operation::ReadSiblings) => (false, *state),
            Some(Operation::Failed(change)) => (state.value != change.expected, *state),
            // A delete and the next create can share a round, and so a token.
            Some(Operation::Applied(Change { expected, new: Some(new) }, fence @ Some(_))) => {
                (state.value == expected && fence > state.fence, Self { value: Some(new), fence, ..*state })
            }
            Some(Operation::Unknown(_)) if state.has_ended => (true, *state),
            Some(Operation::Applied(change, _) | Operation::Unknown(change)) => {
                (state.value == change.expected, Self { value: change.new, ..*state })
            }
        }
    }
}

/// Returns the keys whose operations have no order that agrees with their times and outcomes.
pub fn keys_with_violations(records: &[Record]) -> Vec<&str> {
    let mut records_by_key = BTreeMap::<&str, Vec<&Record>>::new();
    for record in records {
        records_by_key.entry(&record.key).or_default().push(record);
    }
    records_by_key.into_iter().filter(|(_, records)| !is_linearizable(records)).map(|(key, _)| key).collect()
}

fn is_linearizable(records: &[&Record]) -> bool {
    const END: u64 = u64::MAX - 1;
    // Each operation is a process of its own, because a client continues after an unknown outcome.
    let mut events = vec![(END, 0, Action::Call(None)), (END, 0, Action::Response(None))];
    for (process, record) in (1..).zip(records) {
        let is_unknown = matches!(record.operation, Operation::Unknown(_));
        let ended_at = if is_unknown { END + 1 } else { record.ended_at };
        events.push((record.started_at, process, Action::Call(Some(record.operation))));
        events.push((ended_at, process, Action::Response(Some(record.operation))));
    }
    events.sort_by_key(|(time, ..)| *time);
    let actions = events.into_iter().map(|(_, process, action)| (process, action)).collect();
    WGLChecker::<Register>::is_linearizable(History::from_actions(actions))
}

#[test]
fn model_allows_an_unknown_write_once_or_never_and_requires_rising_fences() {
    use Operation::{Applied, Failed, Read, Unknown};
    let accepts = |operations: &[Operation]| {
        let to_record = |(step, &operation): (u64, _)| Record {
            key: "k".to_owned(),
            member: 0,
            started_at: 2 * step,
            ended_at: 2 * step + 1,
            operation,
        };
        keys_with_violations(&Vec::from_iter((0..).zip(operations).map(to_record))).is_empty()
    };
    let create = |value| Change { expected: None, new: Some(value) };
    let delete = |value| Change { expected: Some(value), new: None };
    assert!(accepts(&[Unknown(create(1)), Read(None)]));
    assert!(accepts(&[Unknown(create(1)), Read(None), Failed(create(2)), Read(Some(1))]));
    assert!(accepts(&[Unknown(create(1)), Applied(create(2), Some(5)), Read(Some(2))]));
    assert!(!accepts(&[Read(Some(1)), Unknown(create(1))]));
    assert!(!accepts(&[Unknown(create(1)), Read(Some(1)), Read(None)]));
    assert!(!accepts(&[Unknown(create(1)), Applied(delete(1), Some(5)), Read(Some(1))]));
    assert!(!accepts(&[Failed(create(1))]));
    for (fence, is_valid) in [(5, false), (6, true)] {
        let recreate = Applied(create(2), Some(fence));
        assert_eq!(accepts(&[Applied(create(1), Some(5)), Applied(delete(1), Some(6)), recreate]), is_valid);
    }
}
