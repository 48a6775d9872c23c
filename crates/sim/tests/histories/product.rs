//! Runs requests, merges and garbage collection on one entry, with the code of members and followers.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use follow::Reconciler;
use gossip::clock::{Clock, ExpiryClock, ExpiryClockReading, Now, ReservationRequired, Skew};
use gossip::core::TimeSource;
use gossip::rules::Rules;
use model::{Action, Contents, Entry, Hlc, NewTtl, WriterId};
use requests::coordinator::WriteLimits;
use requests::import::{ImportOptions, import_entry};
use requests::operations::EntryEditor;
use requests::{ServingSnapshot, WriteOp};
use storage::GcBounds;

use crate::reference::{Data, Event, IMPORTED, Request, Value};

/// A correct clock that needs no reservation. It holds its last timestamp.
struct RequestClock(Cell<Hlc>);

impl TimeSource for RequestClock {
    fn tick(&self, wall_ms: u64) -> Option<Hlc> {
        self.tick_after(Hlc::ZERO, wall_ms).ok()
    }

    fn tick_after(&self, observed: Hlc, wall_ms: u64) -> Result<Hlc, ReservationRequired> {
        self.0.set(self.0.get().max(observed).next().unwrap().max(Hlc::new(wall_ms, 0)));
        Ok(self.0.get())
    }

    fn observe(&self, remote: Hlc, wall_ms: u64) -> Skew {
        Clock::new(Hlc::ZERO).observe(remote, wall_ms)
    }

    fn advance_past(&self, timestamp: Hlc) {
        self.0.set(self.0.get().max(timestamp));
    }

    fn read_expiry_clock(&self, horizon: Hlc, now: Now, rules: Rules) -> ExpiryClockReading {
        ExpiryClock::default().time_at(horizon, now, rules)
    }
}

/// What all nodes of the cluster share.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cluster {
    pub bounds: GcBounds,
    pub rules: Rules,
    /// Whether writes remove the expired siblings, as they do after a read from a majority.
    pub removes_expired: bool,
}

impl Cluster {
    /// Returns this cluster with other bounds for garbage collection.
    pub fn with_bounds(self, watermark: Hlc, horizon: Hlc) -> Self {
        Self { bounds: GcBounds::new(watermark, horizon), ..self }
    }

    /// Returns the entry after a request, or `None` if the coordinator rejects the request.
    pub fn execute(&self, entry: &Entry, event: &Event, export: &Entry) -> Option<Entry> {
        let editor = EntryEditor {
            limits: &WriteLimits { rules: self.rules, ..WriteLimits::default() },
            snapshot: ServingSnapshot {
                watermark: self.bounds.watermark,
                is_expiry_confirmed: self.removes_expired,
                ..ServingSnapshot::default()
            },
            incarnation: WriterId(event.member as u64 + 1),
            clock: &RequestClock(Cell::default()),
            wall_ms: event.time,
            now_ms: event.time,
            horizon: self.bounds.horizon,
            quotas: None,
            spared_dots: &[],
        };
        let (text, name) =
            (Bytes::from(event.amount().to_string()), |name: char| Bytes::from(name.to_string()));
        let duration = |ttl: Option<u64>| ttl.map(Duration::from_millis);
        let or_unchanged = |written: Option<Entry>| Some(written.unwrap_or_else(|| entry.clone()));
        let write = |operation| or_unchanged(editor.write(entry.clone(), &operation, None).unwrap().0);
        let import =
            |export, options| or_unchanged(import_entry(entry, export, options, &editor).unwrap().entry);
        let apply = |mut entry: Entry, editor: &EntryEditor<'_>, action: Action| {
            editor.apply(&mut entry, &action.into()).ok().map(|_| entry)
        };
        let foreign_export = |action| {
            let clock = RequestClock(Cell::default());
            let snapshot = ServingSnapshot::default();
            let editor =
                EntryEditor { incarnation: WriterId(9), clock: &clock, wall_ms: 1, snapshot, ..editor };
            apply(Entry::default(), &editor, action).unwrap()
        };
        let action = match event.request {
            Request::Put(ttl) => {
                return write(WriteOp::Put {
                    value: text,
                    content_type: None,
                    ttl: duration(ttl),
                    add_as_sibling: false,
                });
            }
            Request::Delete => return write(WriteOp::Delete),
            Request::Restore => {
                return import(
                    export,
                    ImportOptions { is_same_cluster: true, undelete: true, restore: true, dry_run: false },
                );
            }
            Request::ImportCounter => {
                let export = foreign_export(Action::Increment { by: IMPORTED as i64, initial_ttl: None });
                return or_unchanged(
                    import_entry(entry, &export, ImportOptions::default(), &editor).unwrap().entry,
                );
            }
            Request::ImportHash => {
                let export =
                    foreign_export(Action::SetFields(vec![(name('i'), IMPORTED.to_string().into())]));
                return or_unchanged(
                    import_entry(entry, &export, ImportOptions::default(), &editor).unwrap().entry,
                );
            }
            Request::SetEx(ttl) => Action::Replace {
                contents: Contents::plain(text),
                ttl: NewTtl::After(Duration::from_millis(ttl)),
            },
            Request::Increment(ttl) => {
                Action::Increment { by: event.amount() as i64, initial_ttl: duration(ttl) }
            }
            Request::SetField(field) => Action::SetFields(vec![(name(field), text)]),
            Request::RemoveField(field) => Action::RemoveFields(vec![name(field)]),
            Request::AddElement(element) => Action::AddElements(vec![name(element)]),
            Request::RemoveElement(element) => Action::RemoveElements(vec![name(element)]),
            Request::UpdateTtl(ttl) => Action::UpdateTtl(duration(ttl)),
        };
        apply(entry.clone(), &editor, action)
    }

    /// Delivers `remote` to a member.
    pub fn merge(&self, mut local: Entry, remote: &Entry) -> Entry {
        local.merge(remote);
        self.collect_garbage(local)
    }

    /// Delivers `upstream` to a follower.
    pub fn follow(&self, local: Entry, upstream: &Entry) -> Entry {
        let reconciler = Reconciler {
            watermark: self.bounds.watermark,
            gc_bounds: self.bounds,
            rules: follow::Rules::default(),
        };
        reconciler.reconcile(local, upstream).0
    }

    pub fn collect_garbage(&self, mut entry: Entry) -> Entry {
        self.bounds.collect_expired(&mut entry);
        entry
    }

    /// Returns the values that a client reads at `time`. The last one is the winner.
    pub fn read(&self, entry: &Entry, time: u64) -> Vec<Value> {
        let name = |bytes: &Bytes| char::from(bytes[0]);
        let number = |bytes: &Bytes| str::from_utf8(bytes).unwrap().parse().unwrap();
        let to_value = |value: model::Value| Value {
            data: match &value.contents {
                Contents::Hash(fields) => {
                    Data::Hash(fields.iter().map(|(field, value)| (name(field), number(value))).collect())
                }
                Contents::Set(elements) => Data::Set(elements.iter().map(name).collect()),
                string => Data::Number(string.as_integer().unwrap()),
            },
            expiry: value.ttl.expiry.time().map(Hlc::millis),
        };
        entry
            .values_at(Hlc::end_of_millisecond(time), self.rules.ttl_adoption())
            .into_iter()
            .map(to_value)
            .collect()
    }
}
