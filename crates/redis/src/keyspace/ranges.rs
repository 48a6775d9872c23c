//! Lists, counts and deletes the keys of a database.

use api::history::UndoMode;
use api::{KeyRange, Show};
use bytes::Bytes;
use model::{Action, Key};
use service::{
    Access, ListRequest, ListRow, MemoryPermit, RangeDeleteRequest, Service, ServiceError, ServiceHandle,
};
use tokio::task::coop::consume_budget;

use super::Keyspace;
use crate::commands::{KeyFilter, RangeCommand, scan_reply};
use crate::database::{Database, Section};
use crate::error::CommandError;
use crate::memory::MemoryCharge;
use crate::reply::Reply;

/// The number of keys that `KEYS` reads at a time.
const LIST_PAGE_KEYS: usize = 1_000;
/// A greater `COUNT` of a `SCAN` is reduced to this.
const SCAN_COUNT_MAX: usize = 10_000;
/// One `SCAN` reads at most this many pages of the store.
const SCAN_PAGES_MAX: usize = 64;

/// Reads the keys of a database in some of its sections, a page at a time.
struct KeyPages<'a> {
    database: &'a Database,
    /// The ranges that remain, with the next one last.
    ranges: Vec<KeyRange>,
    /// Covers the latest page.
    memory: MemoryPermit,
}

impl<'a> KeyPages<'a> {
    fn new(database: &'a Database, sections: Vec<Section>) -> Self {
        Self {
            database,
            ranges: sections.into_iter().rev().map(|section| section.range).collect(),
            memory: None,
        }
    }

    /// Returns up to `limit` keys, or `None` after the last page. A page may be empty.
    async fn next<S: Service>(
        &mut self,
        service: &ServiceHandle<S>,
        access: &Access,
        limit: usize,
    ) -> Result<Option<Vec<Key>>, ServiceError> {
        self.memory = None;
        let Some(range) = self.ranges.pop() else { return Ok(None) };
        let request = ListRequest {
            range: range.clone(),
            reverse: false,
            delimiter: Vec::new(),
            show: Show::Keys,
            limit,
        };
        let page = service.list(access, request).await?;
        self.memory = page.memory;
        if let Some(next) = page.next_page_key {
            self.ranges.push(KeyRange { start: Some(next.as_bytes().to_vec()), ..range });
        }
        let keys = page.rows.into_iter().filter_map(|row| match row {
            ListRow::Key(key, _) if self.database.name(key.as_bytes()).is_some() => Some(key),
            _ => None,
        });
        Ok(Some(keys.collect()))
    }
}

/// Counts the keys that `KEYS *` would return.
pub(crate) async fn count_keys<S: Service>(
    service: &ServiceHandle<S>,
    access: &Access,
    database: &Database,
) -> Result<u64, ServiceError> {
    let (shared, own): (Vec<_>, Vec<_>) =
        database.sections(b"").into_iter().partition(|section| section.is_shared);
    let mut count = service.count(access, own.into_iter().map(|section| section.range).collect()).await?;
    let mut pages = KeyPages::new(database, shared);
    while let Some(keys) = pages.next(service, access, LIST_PAGE_KEYS).await? {
        count += keys.len() as u64;
    }
    Ok(count)
}

impl<S: Service> Keyspace<'_, S> {
    pub(super) async fn run_on_range(&mut self, command: RangeCommand) -> Result<Reply, CommandError> {
        match command {
            RangeCommand::Keys(filter) => self.list(&filter).await,
            RangeCommand::Scan { cursor, filter, type_name, count } => {
                self.scan(cursor, &filter, type_name, count).await
            }
            RangeCommand::Count(database) => {
                let count = count_keys(&self.server.service, self.access, &database).await?;
                Ok(Reply::Integer(count.cast_signed()))
            }
            RangeCommand::Flush(databases) => self.flush(&databases).await,
        }
    }

    async fn list(&mut self, filter: &KeyFilter) -> Result<Reply, CommandError> {
        let (mut pages, mut names) = (KeyPages::new(&filter.database, filter.sections()), Vec::new());
        while let Some(keys) = pages.next(&self.server.service, self.access, LIST_PAGE_KEYS).await? {
            self.collect_names(keys, filter, &mut names).await?;
        }
        Ok(Reply::Array(names))
    }

    /// Returns the keys that start with the filter's literal prefix, unless there are more than `limit`. The charge covers them.
    async fn list_few(
        &mut self,
        filter: &KeyFilter,
        limit: usize,
    ) -> Result<Option<(Vec<Key>, MemoryCharge)>, CommandError> {
        let mut pages = KeyPages::new(&filter.database, filter.sections());
        let mut keys: Vec<Key> = Vec::new();
        let mut memory = self.charge_request(0)?;
        while let Some(page) = pages.next(&self.server.service, self.access, limit + 1).await? {
            keys.extend(page);
            if keys.len() > limit {
                return Ok(None);
            }
            let bytes = keys.iter().map(|key| key.as_bytes().len()).sum();
            memory.set(bytes)?;
        }
        Ok(Some((keys, memory)))
    }

    /// A cursor is a number, so it can only be a position in the hash order of the whole store. A prefix with few keys
    /// needs no cursor, and is read from the key index instead.
    async fn scan(
        &mut self,
        mut cursor: u64,
        filter: &KeyFilter,
        type_name: Option<Bytes>,
        count: usize,
    ) -> Result<Reply, CommandError> {
        let (mut remaining, mut names) = (count.clamp(1, SCAN_COUNT_MAX), Vec::new());
        if cursor == 0
            && let Some((keys, _memory)) = self.list_few(filter, remaining.max(LIST_PAGE_KEYS)).await?
        {
            let keys = self.keep_type(keys, type_name.as_ref()).await?;
            self.collect_names(keys, filter, &mut names).await?;
            return Ok(scan_reply(0, names));
        }
        for _ in 0..SCAN_PAGES_MAX {
            let page = self.server.service.scan(self.access, filter.prefix(), cursor).await?;
            (cursor, remaining) = (page.next_cursor, remaining.saturating_sub(page.keys.len()));
            let keys = self.keep_type(page.keys, type_name.as_ref()).await?;
            self.collect_names(keys, filter, &mut names).await?;
            if cursor == 0 || remaining == 0 {
                break;
            }
        }
        Ok(scan_reply(cursor, names))
    }

    /// Returns the keys whose values have the named type, or all keys without a name.
    async fn keep_type(
        &mut self,
        keys: Vec<Key>,
        type_name: Option<&Bytes>,
    ) -> Result<Vec<Key>, CommandError> {
        let Some(type_name) = type_name else { return Ok(keys) };
        let mut kept = Vec::new();
        for key in keys {
            let value = self.apply(key.clone(), Action::Read.into()).await?.previous;
            if value.is_some_and(|value| {
                type_name.eq_ignore_ascii_case(value.contents.value_type().name().as_bytes())
            }) {
                kept.push(key);
            }
        }
        Ok(kept)
    }

    async fn collect_names(
        &mut self,
        keys: Vec<Key>,
        filter: &KeyFilter,
        names: &mut Vec<Reply>,
    ) -> Result<(), CommandError> {
        for key in keys {
            consume_budget().await;
            if let Some(name) = filter.database.name(key.as_bytes())
                && filter.pattern.matches(name)
            {
                names.push(self.output.admit(Reply::Bulk(Bytes::copy_from_slice(name)))?);
            }
        }
        Ok(())
    }

    async fn flush(&mut self, databases: &[Database]) -> Result<Reply, CommandError> {
        if !self.server.options.allows_flush_all {
            if !databases.iter().all(Database::has_prefix) {
                return Err(CommandError::refused(
                    "this would delete every key of database 0, including those written over HTTP; use FLUSHDB on a \
                     database from 1 to 15, or start the node with --redis-db0-prefix or --redis-flush-all",
                ));
            }
            if databases.len() > 1 {
                return Err(CommandError::refused(
                    "this would delete the keys of all databases; use FLUSHDB, or start the node with --redis-flush-all",
                ));
            }
        }
        for database in databases {
            let (shared, own): (Vec<_>, Vec<_>) =
                database.sections(b"").into_iter().partition(|section| section.is_shared);
            // A shared section needs the permission to list it, so it must fail before anything is deleted.
            for section in shared {
                self.delete_listed(database, section).await?;
            }
            for section in own {
                self.delete_range(section.range).await?;
            }
            if let Some(report) = &mut self.write_report {
                report.record_flush(database.prefix(b""));
            }
        }
        Ok(Reply::OK)
    }

    async fn delete_listed(&mut self, database: &Database, section: Section) -> Result<(), CommandError> {
        if self.server.service.count_deletable(self.access, section.range.clone()).await? == 0 {
            return Ok(());
        }
        let mut pages = KeyPages::new(database, vec![section]);
        while let Some(keys) = pages.next(&self.server.service, self.access, LIST_PAGE_KEYS).await? {
            for key in keys {
                self.apply(key, Action::Delete.into()).await?;
            }
        }
        Ok(())
    }

    async fn delete_range(&mut self, range: KeyRange) -> Result<(), CommandError> {
        // Routine flushes would displace the saved values of real mistakes.
        let mut request = RangeDeleteRequest {
            range,
            undo: UndoMode::Off,
            is_flush: true,
            options: service::WriteOptions { w: self.w, ..Default::default() },
            ..RangeDeleteRequest::default()
        };
        while let Some(next) = self.server.service.delete_range(self.access, request.clone()).await?.0.next {
            request.range.start = Some(next.as_bytes().to_vec());
        }
        Ok(())
    }
}
