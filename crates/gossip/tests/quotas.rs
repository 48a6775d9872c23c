//! Tests which writes the coordinator admits under a quota. The simulator's scenarios Q1 to Q5 test whole clusters.

use std::sync::Arc;
use std::time::Duration;

use gossip::clock::Now;
use gossip::core::TimeSource;
use model::{Action, ClientContext, Entry, Hlc, Key, Operation, WriterId};
use requests::coordinator::{WriteLimitError, WriteLimits};
use requests::operations::EntryEditor;
use requests::operations::OperationError;
use requests::quotas::{Quotas, quota_key};
use requests::{ServingSnapshot, WriteCoordinator, WriteOp, WriteRejection};
use storage::{GcBounds, MemoryEngine, PrefixUsage, Store, UpdateError};

use crate::support::{DIGEST_KEY, TestClock, key};

const WALL_MS: u64 = 1_700_000_000_000;

struct Member {
    store: Store,
    quotas: Quotas,
    clock: TestClock,
    incarnation: WriterId,
    wall_ms: u64,
    limits: WriteLimits,
}

impl Member {
    fn new() -> Self {
        let engine = Arc::new(MemoryEngine::new());
        let store = Store::open(engine, DIGEST_KEY, GcBounds::default(), &mut |_| {}).unwrap();
        let clock = TestClock::new(Hlc::ZERO);
        clock.tick(WALL_MS);
        let incarnation = WriterId(1);
        let limits = WriteLimits::default();
        Self { quotas: Quotas::new(&store), store, clock, incarnation, wall_ms: WALL_MS, limits }
    }

    fn with_coordinator<T>(&self, write: impl FnOnce(&WriteCoordinator<'_>) -> T) -> T {
        write(&WriteCoordinator {
            store: &self.store,
            clock: &self.clock,
            now: &|| Now { mono: Duration::ZERO, wall_ms: self.wall_ms },
            incarnation: self.incarnation,
            limits: &self.limits,
            quotas: &self.quotas,
            snapshot: ServingSnapshot::default(),
        })
    }

    fn put(&self, key: &Key, value: &str) -> Result<Entry, WriteLimitError> {
        self.write(key, &put_op(value, None), None)
    }

    fn write(
        &self,
        key: &Key,
        op: &WriteOp,
        context: Option<&ClientContext>,
    ) -> Result<Entry, WriteLimitError> {
        let edit = |entry, editor: &EntryEditor<'_>| Ok(editor.apply_plain(entry, op, context)?.0);
        match self.with_coordinator(|coordinator| coordinator.edit_group([(key, edit)])).unwrap().remove(0) {
            Ok(updated) => Ok(updated.entry),
            Err(WriteRejection::LimitExceeded(error)) => Err(error),
            Err(error) => panic!("{error:?}"),
        }
    }

    /// Runs the actions in one transaction, and returns whether the quotas have admitted it.
    fn transact(&self, key: &Key, actions: Vec<Action>) -> bool {
        let result = self.with_coordinator(|coordinator| {
            coordinator.transact(&[key].into(), &mut |_| true, |transaction| {
                for action in actions {
                    transaction.apply::<OperationError>(key, &Operation::from(action))?.unwrap();
                }
                Ok(())
            })
        });
        match result {
            Ok(_) => true,
            Err(UpdateError::Rejected(OperationError::LimitExceeded(
                WriteLimitError::QuotaExceeded { .. } | WriteLimitError::TooMuchGarbage { .. },
            ))) => false,
            Err(error) => panic!("{error}"),
        }
    }

    fn set_quota(&self, prefix: &str, limit_bytes: u64) {
        self.put(&quota_key(prefix.as_bytes()).unwrap(), &limit_bytes.to_string()).unwrap();
    }

    fn usage(&self, prefix: &str) -> u64 {
        self.prefix_usage(prefix).live_bytes
    }

    fn prefix_usage(&self, prefix: &str) -> PrefixUsage {
        self.quotas.current(&self.store).unwrap().get(prefix.as_bytes()).unwrap().usage_at(self.wall_ms)
    }

    /// Sets the quota to the current usage.
    fn fill_quota(&self, prefix: &str) -> u64 {
        self.set_quota(prefix, u64::MAX);
        let usage = self.usage(prefix);
        self.set_quota(prefix, usage);
        usage
    }
}

fn put_op(value: &str, ttl: Option<Duration>) -> WriteOp {
    WriteOp::Put { value: value.to_owned().into(), content_type: None, ttl, add_as_sibling: false }
}

/// Stores and exports depend on these bytes.
#[test]
fn stored_form_of_a_quota_is_frozen() {
    assert_eq!(quota_key(b"a/").unwrap(), key("\0mangrove/quota/a/"));
    assert_eq!(requests::quotas::encode_limit(1_024), "1024");
    let member = Member::new();
    member.put(&key("\0mangrove/quota/a/"), "1024").unwrap();
    assert_eq!(member.quotas.current(&member.store).unwrap().get(b"a/").unwrap().limit_bytes, 1_024);
}

#[test]
fn overwrite_of_equal_size_passes_although_its_context_grows() {
    let mut member = Member::new();
    member.put(&key("a/flag"), "off").unwrap();
    let limit_bytes = member.fill_quota("a/");
    member.incarnation = WriterId(2);
    member.put(&key("a/flag"), "on!").unwrap();
    let usage_bytes = member.usage("a/");
    assert!(usage_bytes > limit_bytes);
    let refusal = WriteLimitError::QuotaExceeded { prefix: "a/".into(), usage_bytes, limit_bytes };
    assert_eq!(member.put(&key("a/flag"), "more"), Err(refusal.clone()));
    assert_eq!(member.put(&key("a/empty"), ""), Err(refusal));
    assert_eq!(member.usage("a/"), usage_bytes);
}

#[test]
fn every_enclosing_quota_applies() {
    let member = Member::new();
    for (prefix, limit_bytes) in [("a/", 1_000), ("a/small/", 100), ("a/large/", 10_000)] {
        member.set_quota(prefix, limit_bytes);
    }
    for (name, bytes, expected) in [
        ("a/small/k", 200, Some("a/small/")),
        ("a/large/k", 2_000, Some("a/")),
        ("a/large/k", 200, None),
        ("a", 2_000, None),
    ] {
        let refusing_prefix = member.put(&key(name), &"v".repeat(bytes)).err().map(|error| match error {
            WriteLimitError::QuotaExceeded { prefix, .. } => prefix,
            error => panic!("{error}"),
        });
        assert_eq!(refusing_prefix.as_deref(), expected.map(str::as_bytes), "{name}");
    }
}

#[test]
fn transaction_is_admitted_or_refused_by_its_net_growth() {
    let member = Member::new();
    let set = |name: &'static str| Action::SetFields(vec![(name.into(), vec![0; 500].into())]);
    let hash = key("a/hash");
    assert!(member.transact(&hash, vec![set("first")]));
    member.set_quota("a/", 800);
    let remove = Action::RemoveFields(vec!["first".into()]);
    let extend = Action::UpdateTtl(Some(Duration::from_secs(60)));
    let stored = member.store.get(&hash).unwrap();
    assert!(!member.transact(&hash, vec![remove.clone(), set("second"), set("third")]));
    assert_eq!(member.store.get(&hash).unwrap(), stored);
    assert!(member.transact(&hash, vec![set("second"), remove]));
    member.set_quota("a/", 0);
    assert!(!member.transact(&hash, vec![Action::Delete, set("second")]));
    assert!(member.transact(&hash, vec![extend, Action::Delete]));
}

#[test]
fn uncounted_prefix_grows_by_at_most_a_twentieth_of_its_quota() {
    let member = Member::new();
    for number in 0..3_000 {
        member.put(&key(&format!("a/{number}")), "v").unwrap();
    }
    member.set_quota("a/", 1_000_000);
    // These keys sort last, so the recount has not reached them.
    let put = |number: u32| member.put(&key(&format!("a/new/{number}")), &"v".repeat(10_000));
    assert_eq!((0..100).take_while(|number| put(*number).is_ok()).count(), 4);
    assert_eq!(put(100), Err(WriteLimitError::QuotaUncounted));
    member.put(&key("a/0"), "w").unwrap();
    while member.quotas.has_work() {
        member.quotas.step(&member.store).unwrap();
    }
    let refusal = (100..200).find_map(|number| put(number).err());
    assert!(
        matches!(refusal, Some(WriteLimitError::QuotaExceeded { usage_bytes: 989_000..=1_000_000, .. })),
        "{refusal:?}"
    );
}

#[test]
fn expired_value_frees_its_space_and_its_key_needs_new_space() {
    let mut member = Member::new();
    let value = "v".repeat(600);
    let ttl = Duration::from_secs(1);
    member.set_quota("a/", 1_000);
    let fields = Action::SetFields(vec![("f".into(), value.clone().into()), ("g".into(), "v".into())]);
    assert!(member.transact(&key("a/hash"), vec![fields, Action::UpdateTtl(Some(ttl))]));
    member.wall_ms += 999;
    assert!(member.put(&key("a/plain"), &value).is_err());
    member.wall_ms += 11;
    member.clock.tick(member.wall_ms);
    member.put(&key("a/plain"), &value).unwrap();
    assert!(matches!(member.put(&key("a/hash"), &value), Err(WriteLimitError::QuotaExceeded { .. })));

    let usage = member.prefix_usage("a/");
    assert!(usage.keys == 1 && usage.garbage_bytes > 600, "{usage:?}");
    // Without its old table, the member counts the prefix again.
    member.quotas = Quotas::new(&member.store);
    assert_eq!(member.prefix_usage("a/"), usage);
}

#[test]
fn no_request_takes_garbage_beyond_its_limit() {
    type Round = fn(&Member, &Key) -> Result<Entry, WriteLimitError>;
    let rounds: [Round; 4] = [
        |member, key| member.put(key, "v").map(|_| member.write(key, &WriteOp::Delete, None).unwrap()),
        |member, key| member.write(key, &put_op(&"v".repeat(300), Some(Duration::from_millis(1))), None),
        |member, key| {
            let context = ClientContext::from_entry(&Member::new().put(key, "v")?, 0);
            member.write(key, &WriteOp::Delete, Some(&context))
        },
        // The deletes of these counters leave markers.
        |member, key| {
            let increment = Action::Increment { by: 1, initial_ttl: Some(Duration::from_secs(60)) };
            if member.transact(key, vec![increment]) {
                member.write(key, &WriteOp::Delete, None)
            } else {
                member.put(key, &"v".repeat(300))
            }
        },
    ];
    for round in rounds {
        let mut member = Member::new();
        member.limits.garbage_limit_bytes_min = 10_000;
        member.set_quota("a/", 1_000);
        member.put(&key("a/kept"), &"v".repeat(300)).unwrap();
        let refusal = (0..1_000).find_map(|number| {
            member.wall_ms += 1;
            member.clock.tick(member.wall_ms);
            round(&member, &key(&format!("a/{number}"))).err()
        });
        assert!(
            matches!(refusal, Some(WriteLimitError::TooMuchGarbage { garbage_limit_bytes: 10_000, .. })),
            "{refusal:?}"
        );
        member.put(&key("a/kept"), &"w".repeat(300)).unwrap();
        member.write(&key("a/kept"), &WriteOp::Delete, None).unwrap();
        let usage = member.prefix_usage("a/");
        assert!(usage.keys == 0 && (8_000..=10_000).contains(&usage.garbage_bytes), "{usage:?}");
    }
}
