//! Taking an export back into a cluster. What becomes of each value the node decides that is asked; nothing is replaced, and
//! what was deleted since comes back only when somebody says so who was shown how much that is (H18).

use std::collections::HashSet;
use std::future::ready;
use std::path::Path;
use std::pin::pin;
use std::time::Duration;

use api::DRY_RUN_CHANGES_MAX;
use bytes::Bytes;
use clap::Args;
use client::{
    Changed, Client, DeleteOptions, Error, ImportOptions, Imported, KeyRange, Listing, Operation, Refused,
    Show,
};
use command::explain::{explain_read, explain_write, is_retryable};
use command::output_file::is_read_once;
use command::progress::StatusLine;
use futures_util::{StreamExt, TryStreamExt};
use http_api::IMPORT_BYTES_MAX;
use model::{ExportEntry, ExportHeader, ExportItem, ExportWriter, Key, Token};
use serde::Serialize;

use crate::cli::endpoint::{Endpoints, Remote};
use crate::cli::error::CliError;
use crate::cli::export::ExportFile;
use crate::cli::keys;
use crate::cli::output::{self, Colour, Screen, TableCell, format_bytes, pluralize, sanitize};

/// A request ends with the entry that brings it to this many bytes, or to so many entries.
const PART_BYTES: usize = 1 << 20;
const PART_ENTRIES: usize = 1_000;
/// What a request has beside one entry at least.
const PART_SPARE_BYTES: usize = 2 << 20;

/// What `import FILE` takes beside the file
#[derive(Debug, Clone, Args)]
pub(crate) struct Back {
    /// Also write values whose keys were deleted after the export. It says how many, and asks first
    #[arg(long, conflicts_with = "dir")]
    bring_back: bool,

    /// Make each key what it was in the export: replace newer values, and bring back deleted ones. It says how many, and asks
    /// first
    #[arg(long, conflicts_with_all = ["dir", "bring_back"])]
    restore: bool,

    /// With --restore: also delete keys that are newer than the export
    #[arg(long, requires = "restore", conflicts_with = "from")]
    delete_added: bool,

    /// Do not ask
    #[arg(long, conflicts_with = "dir")]
    pub(super) yes: bool,

    /// Show what would happen to the values, and write none
    #[arg(long, conflicts_with = "dir")]
    pub(super) dry_run: bool,

    /// Begin at this byte of the file, where an earlier import stopped
    #[arg(long, value_name = "OFFSET", conflicts_with = "dir")]
    from: Option<u64>,
}

pub(super) async fn run(
    file: &Path,
    prefix: &[u8],
    how: &Back,
    json: bool,
    endpoints: &Endpoints,
) -> Result<(), CliError> {
    let reads_twice = how.bring_back || (how.restore && !how.yes);
    if reads_twice && !how.dry_run && is_read_once(file) {
        return Err(CliError::Refused(
            "the export is read twice, to say first what would be done: name a file, not a pipe".to_owned(),
        ));
    }
    let remote = endpoints.one().await?;
    let run = Run { remote: &remote, file, from: how.from, prefix, json };
    let outcome = if how.restore { restore(&run, how).await? } else { bring(&run, how).await? };
    if json {
        output::print_json(&outcome)?;
    } else {
        output::print(outcome.text(how.dry_run, Screen::stdout()))?;
    }
    match outcome.refused_entries {
        0 => Ok(()),
        count => Err(CliError::Failed(format!(
            "{count} entries were refused, each for the reason that stands above: see to that, and run the import again; {}",
            twice(how.restore)
        ))),
    }
}

/// Brings what is missing, and what was deleted if that is wanted.
async fn bring(run: &Run<'_>, how: &Back) -> Result<Outcome, CliError> {
    let bring_back = how.bring_back && how.dry_run;
    let mut outcome =
        run.all(Way::Import(ImportOptions { bring_back, dry_run: how.dry_run }), |_| true).await?;
    if how.bring_back && !how.dry_run && outcome.values.deleted > 0 {
        let deleted = pluralize(outcome.values.deleted, "value", "values");
        let what = format!("this brings back {deleted} whose keys were deleted since the export");
        output::confirm(how.yes, true, &what)?;
        let again = Way::Import(ImportOptions { bring_back: true, dry_run: false });
        let again = run.all(again, |_| true).await?;
        (outcome.values.brought_back, outcome.values.deleted) =
            (again.values.brought_back, again.values.deleted);
        outcome.values.brought += again.values.brought;
    }
    Ok(outcome)
}

/// An import of one file into one node.
pub(crate) struct Run<'a> {
    pub(crate) remote: &'a Remote,
    pub(crate) file: &'a Path,
    /// Where to begin, as an earlier import said it.
    pub(crate) from: Option<u64>,
    /// Only keys that begin with this.
    pub(crate) prefix: &'a [u8],
    pub(crate) json: bool,
}

impl Run<'_> {
    /// Sends all entries that are wanted, part by part. A damage ends it, once all before that is done.
    pub(crate) async fn all(
        &self,
        way: Way,
        mut wanted: impl FnMut(&ExportEntry) -> bool,
    ) -> Result<Outcome, CliError> {
        let mut file = ExportFile::open(self.file, self.from)?;
        let mut progress = StatusLine::new(file.bytes, self.json);
        let mut outcome = Outcome { of: self.of(&file.head)?, ..Outcome::default() };
        let mut part = Part::new(&file);
        // An export has the cluster's own keys, too: no import takes them.
        let mut wanted = |one: &ExportEntry| {
            !one.key.is_reserved() && one.key.as_bytes().starts_with(self.prefix) && wanted(one)
        };
        loop {
            let offset = file.offset();
            let next = file.next();
            let ends = !matches!(next, Ok(Some(ExportItem::Entry(_))));
            if ends || part.is_full() {
                let sent = std::mem::replace(&mut part, Part { offset, ..Part::new(&file) });
                sent.send(self.remote, way, &mut outcome).await?;
                let done = outcome.entries;
                progress.update(offset, || format!("{done} keys, {}", format_bytes(offset)));
            }
            match next {
                Ok(Some(ExportItem::Entry(entry))) => {
                    if wanted(&entry) {
                        part.add(&entry, &mut outcome);
                    }
                }
                Ok(Some(_)) => {}
                Ok(None) => return Ok(outcome),
                Err(error) => {
                    let why = error.message().unwrap_or_default();
                    let done = outcome.done(way.is_dry());
                    return Err(CliError::Failed(format!("{why}. Until there: {done}")));
                }
            }
        }
    }

    /// What all keys begin with that the export has and that are wanted.
    fn of(&self, head: &ExportHeader) -> Result<Vec<u8>, CliError> {
        let (of, wanted) = (&head.prefix, self.prefix);
        if of.starts_with(wanted) {
            return Ok(of.clone());
        }
        if wanted.starts_with(of) {
            return Ok(wanted.to_vec());
        }
        Err(CliError::Refused(format!(
            "{} has only keys that begin with {}, and none of them begins with {}",
            self.file.display(),
            keys::shown(of),
            keys::shown(wanted)
        )))
    }
}

/// What another run does with what is done already.
fn twice(restores: bool) -> &'static str {
    if restores { "it also replaces what was written to these keys since" } else { "it writes nothing twice" }
}

/// Some entries on their way: an export of their own.
struct Part {
    bytes: Vec<u8>,
    writer: ExportWriter,
    entries: u64,
    /// Values that they have.
    values: u64,
    /// Where they begin in the file.
    offset: u64,
}

impl Part {
    fn new(file: &ExportFile) -> Self {
        let mut bytes = Vec::new();
        let head = ExportHeader { prefix: Vec::new(), ..file.head.clone() };
        let writer = ExportWriter::start(&head, &mut bytes);
        Self { bytes, writer, entries: 0, values: 0, offset: file.offset() }
    }

    fn is_full(&self) -> bool {
        self.bytes.len() >= PART_BYTES || self.entries >= PART_ENTRIES as u64
    }

    fn add(&mut self, exported: &ExportEntry, outcome: &mut Outcome) {
        let ExportEntry { key, entry, hash } = exported;
        let values = entry.siblings().len() as u64;
        if entry.estimated_size() > IMPORT_BYTES_MAX - PART_SPARE_BYTES {
            let reason = format!(
                "its values have {} together, more than a request takes",
                format_bytes(entry.estimated_size() as u64)
            );
            outcome.looked_at(1, values);
            return outcome.refuse(Refused { key: key.to_percent(), reason });
        }
        self.writer.write_entry(key, entry, hash, &mut self.bytes);
        self.entries += 1;
        self.values += values;
    }

    async fn send(mut self, remote: &Remote, way: Way, outcome: &mut Outcome) -> Result<(), CliError> {
        if self.entries == 0 {
            return Ok(());
        }
        self.writer.finish(&Default::default(), &[], &mut self.bytes);
        let imported = import_part(&remote.client, self.bytes.into(), way).await.map_err(|error| {
            let why = error.message().unwrap_or_default();
            let (done, offset) = (outcome.done(way.is_dry()), self.offset);
            CliError::Failed(format!(
                "the import stopped at byte {offset}: {why}. Until there: {done}. Run it again, from the beginning or with \
                 --from {offset}: {}",
                twice(matches!(way, Way::Restore { .. }))
            ))
        })?;
        outcome.looked_at(self.entries, self.values);
        outcome.add(imported);
        Ok(())
    }
}

// `import --restore`: keys become what they were in an export, whatever was written since.

/// Keys that are deleted at a time.
const KEYS_A_BATCH: usize = 1_000;

/// Says first what it takes away, and asks, unless it was told not to.
async fn restore(run: &Run<'_>, how: &Back) -> Result<Outcome, CliError> {
    if how.dry_run || !how.yes {
        let would = pass(run, how.delete_added, true).await?;
        if how.dry_run {
            return Ok(would);
        }
        if let Some(what) = would.takes_away() {
            output::confirm(false, true, &what)?;
        }
    }
    pass(run, how.delete_added, false).await
}

/// All of it once. Keys are deleted only once the export was read to its end.
async fn pass(run: &Run<'_>, delete_added: bool, dry_run: bool) -> Result<Outcome, CliError> {
    // Some bytes a key. Of two with one token, which nobody will meet, the one that came since would stay.
    let mut exported: HashSet<Token> = HashSet::new();
    let see = |one: &ExportEntry| {
        if delete_added {
            exported.insert(one.key.token());
        }
        true
    };
    let mut outcome = run.all(Way::Restore { dry_run }, see).await?;
    if delete_added {
        let listing =
            Listing { range: KeyRange::prefix(outcome.of.clone()), show: Show::Keys, ..Listing::default() };
        let rows = run.remote.client.list_stream(&listing).map_ok(|row| row.name().clone());
        let since = rows.try_filter(|key| ready(!exported.contains(&key.token())));
        let mut since = pin!(since.try_chunks(KEYS_A_BATCH));
        while let Some(keys) = since.next().await {
            let keys = keys.map_err(|error| error.1)?;
            outcome.deleted_added += keys.len() as u64;
            if dry_run {
                let change = |key: &Key| Changed { key: key.to_percent(), change: DELETED.to_owned() };
                outcome.name(keys.iter().map(change));
            } else {
                delete_all(&run.remote.client, &keys).await?;
            }
        }
    }
    Ok(outcome)
}

/// Deletes keys, at most as many as a batch takes: all that the node holds of each.
async fn delete_all(client: &Client, keys: &[Key]) -> Result<(), CliError> {
    let delete = |key: &Key| Operation::Delete { key: key.clone(), options: DeleteOptions::default() };
    let all: Vec<Operation> = keys.iter().map(delete).collect();
    let outcomes = client.batch(&all).await.map_err(explain_write)?;
    match outcomes.into_iter().find_map(Result::err) {
        Some(problem) => Err(explain_write(Error::Problem(Box::new(problem)))),
        None => Ok(()),
    }
}

// When an import asks a node again, and for how long.

/// Waits between attempts: longer than a node takes to start, for most data.
const WAITS_MS: [u64; 8] = [100, 300, 1_000, 2_000, 4_000, 7_000, 7_000, 7_000];

/// What an import does about what has changed since the export.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Way {
    /// It leaves that alone, as far as these say.
    Import(ImportOptions),
    /// Keys become what they were.
    Restore { dry_run: bool },
}

impl Way {
    fn is_dry(self) -> bool {
        match self {
            Self::Import(options) => options.dry_run,
            Self::Restore { dry_run } => dry_run,
        }
    }

    /// Whether a part may be sent again after this. One of a restore that was sent may be done: repeated, it would replace what
    /// was written since.
    fn may_repeat(self, error: &Error) -> bool {
        let harmless = self.is_dry() || matches!(self, Self::Import(_));
        is_retryable(error) || (harmless && matches!(error, Error::Unreachable { .. }))
    }
}

/// Fails where no node answers, also after some seconds in which one may start. To be asked before anything that waits longer:
/// that is for a node that goes away meanwhile.
pub(super) async fn answers(client: &Client) -> Result<(), CliError> {
    for wait in [200, 400, 800, 1_600].map(Duration::from_millis) {
        match client.healthy().await {
            Err(Error::Unreachable { sent: false, .. }) => tokio::time::sleep(wait).await,
            // What else may be wrong the first request says.
            _ => return Ok(()),
        }
    }
    match client.healthy().await {
        Err(error @ Error::Unreachable { sent: false, .. }) => Err(explain_read(error)),
        _ => Ok(()),
    }
}

/// Takes back a part of an export. Tried again for half a minute where the node does not answer, as far as that does no harm.
async fn import_part(client: &Client, part: Bytes, way: Way) -> Result<Imported, CliError> {
    for wait in WAITS_MS {
        match take_back(client, part.clone(), way).await {
            Ok(imported) => return Ok(imported),
            Err(error) if way.may_repeat(&error) => {
                tokio::time::sleep(Duration::from_millis(wait)).await;
            }
            Err(error) => return Err(explain_write(error)),
        }
    }
    take_back(client, part, way).await.map_err(explain_write)
}

async fn take_back(client: &Client, part: Bytes, way: Way) -> Result<Imported, Error> {
    match way {
        Way::Import(options) => client.import(part, options).await,
        Way::Restore { dry_run } => client.restore(part, dry_run).await,
    }
}

// What an import of an export came to, and how that is said.

/// Refused entries that are shown one by one.
const REFUSED_MAX: usize = 1_000;

/// The whole of `import FILE --json`.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Outcome {
    /// Keys of the file that were looked at.
    entries: u64,
    /// Values that these have: as many as all that is said of values below.
    total: u64,
    #[serde(flatten)]
    pub(crate) values: Imported,
    /// How many entries were refused; the first thousand are named.
    pub(crate) refused_entries: u64,
    /// Keys that came since the export, and were deleted.
    deleted_added: u64,
    /// What all keys begin with that could have been looked at.
    #[serde(skip)]
    of: Vec<u8>,
}

impl Outcome {
    fn looked_at(&mut self, entries: u64, values: u64) {
        self.entries += entries;
        self.total += values;
    }

    /// Adds what a node has answered.
    fn add(&mut self, imported: Imported) {
        let Imported { brought, brought_back, there, restored, newer, deleted, expired, refused, changes } =
            imported;
        let values = &mut self.values;
        values.brought += brought;
        values.brought_back += brought_back;
        values.there += there;
        values.restored += restored;
        values.newer += newer;
        values.deleted += deleted;
        values.expired += expired;
        self.name(changes);
        refused.into_iter().for_each(|one| self.refuse(one));
    }

    /// Names keys that would be written or deleted, as many as are named.
    fn name(&mut self, changes: impl IntoIterator<Item = Changed>) {
        let room = DRY_RUN_CHANGES_MAX.saturating_sub(self.values.changes.len());
        self.values.changes.extend(changes.into_iter().take(room));
    }

    fn refuse(&mut self, refused: Refused) {
        self.refused_entries += 1;
        if self.values.refused.len() < REFUSED_MAX {
            self.values.refused.push(refused);
        }
    }

    fn written(&self) -> u64 {
        self.values.brought + self.values.brought_back + self.values.restored
    }

    /// How far it is, in words.
    fn done(&self, dry_run: bool) -> String {
        let (values, keys) =
            (pluralize(self.total, "value", "values"), pluralize(self.entries, "key", "keys"));
        let (written, there) = (self.written(), self.values.there);
        let done = if dry_run { "to be written" } else { "written" };
        format!("{values} of {keys} looked at, {written} {done}, {there} there already")
    }

    /// What a restore takes away from others, in words; none where it only adds.
    fn takes_away(&self) -> Option<String> {
        let Imported { restored, brought_back, .. } = self.values;
        let parts = [
            (restored, "writes", "over newer ones", "value", "values"),
            (brought_back, "brings back", "whose keys were deleted since", "value", "values"),
            (self.deleted_added, "deletes", "that came since", "key", "keys"),
        ];
        let said = |&(count, does, which, one, several): &(u64, &str, &str, &str, &str)| {
            (count > 0).then(|| format!("{does} {} {which}", pluralize(count, one, several)))
        };
        let parts: Vec<String> = parts.iter().filter_map(said).collect();
        (!parts.is_empty()).then(|| format!("this {} (--dry-run names them)", parts.join(", ")))
    }

    /// All of it in words. The counts of values add up to those looked at.
    fn text(&self, dry_run: bool, screen: Screen) -> String {
        let Imported { newer, deleted, expired, refused, .. } = &self.values;
        let mut lines = vec![screen.paint(Colour::Green, &self.done(dry_run))];
        let mut tell = |count: u64, what: &str| {
            if count > 0 {
                lines.push(format!("{} {what}", pluralize(count, "value", "values")));
            }
        };
        tell(*newer, "left out: replaced by newer ones since; to write over these say --restore");
        tell(*deleted, "left out: deleted since; to bring such back say --bring-back");
        tell(*expired, "left out: expired");
        let said = self.written() + self.values.there + newer + deleted + expired;
        tell(self.total.saturating_sub(said), "left out: refused");
        if self.deleted_added > 0 {
            let (done, keys) = (if dry_run { "to be deleted" } else { "deleted" }, self.deleted_added);
            lines.push(format!("{done}: {} that came since the export", pluralize(keys, "key", "keys")));
        }
        lines.extend(refused.iter().map(|one| {
            screen.paint(Colour::Red, &sanitize(&format!("refused: {}: {}", one.key, one.reason)))
        }));
        self.changes(screen) + &lines.join("\n") + "\n"
    }

    /// A table of the keys that would change; empty where none is named.
    fn changes(&self, screen: Screen) -> String {
        let changes = &self.values.changes;
        if changes.is_empty() {
            return String::new();
        }
        let becomes = |change: &str| match change {
            "brought" => "written: it is missing".to_owned(),
            "brought_back" => "brought back: it was deleted since".to_owned(),
            "restored" => "as it was: written over what is newer".to_owned(),
            DELETED => "deleted: it came since".to_owned(),
            other => sanitize(other),
        };
        let mut rows: Vec<_> = changes.iter().map(|one| (sanitize(&one.key), becomes(&one.change))).collect();
        rows.sort();
        let rows =
            rows.into_iter().map(|(key, change)| vec![TableCell::plain(key), TableCell::plain(change)]);
        let table = screen.table(&["key", "becomes"], rows.collect());
        let more =
            if changes.len() < DRY_RUN_CHANGES_MAX { "" } else { "and maybe more: no others are named\n" };
        format!("{table}{more}\n")
    }
}

/// The change of a key that came since the export.
const DELETED: &str = "deleted";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_that_was_sent_is_not_repeated() {
        let lost = |sent| Error::Unreachable { endpoint: "a".to_owned(), reason: "closed".to_owned(), sent };
        let restore = |dry_run| Way::Restore { dry_run };
        assert!(!restore(false).may_repeat(&lost(true)));
        assert!(restore(false).may_repeat(&lost(false)) && restore(true).may_repeat(&lost(true)));
        assert!(Way::Import(ImportOptions::default()).may_repeat(&lost(true)));
    }

    #[test]
    fn what_became_of_the_values_adds_up_and_says_what_to_do() {
        let refused = vec![Refused { key: "a%20b".into(), reason: "too long".into() }];
        let mut outcome = Outcome::default();
        outcome.looked_at(12, 14);
        outcome.add(Imported { brought: 2, there: 7, deleted: 3, refused, ..Imported::default() });
        insta::assert_snapshot!(outcome.text(false, Screen::PLAIN), @r"
        14 values of 12 keys looked at, 2 written, 7 there already
        3 values left out: deleted since; to bring such back say --bring-back
        2 values left out: refused
        refused: a%20b: too long
        ");
        assert_eq!(outcome.takes_away(), None);
    }

    #[test]
    fn what_a_restore_would_do_is_named_by_key() {
        let change = |key: &str, change: &str| Changed { key: key.into(), change: change.into() };
        let changes = vec![change("app/b", "restored"), change("app/a", "brought_back")];
        let mut outcome = Outcome { deleted_added: 1, ..Outcome::default() };
        outcome.looked_at(3, 3);
        outcome.add(Imported { restored: 1, brought_back: 1, there: 1, changes, ..Imported::default() });
        outcome.name([change("app/new", DELETED)]);
        insta::assert_snapshot!(outcome.text(true, Screen::PLAIN), @r"
        key      becomes
        app/a    brought back: it was deleted since
        app/b    as it was: written over what is newer
        app/new  deleted: it came since

        3 values of 3 keys looked at, 2 to be written, 1 there already
        to be deleted: 1 key that came since the export
        ");
        insta::assert_snapshot!(outcome.takes_away().unwrap(), @"this writes 1 value over newer ones, brings back 1 value whose keys were deleted since, deletes 1 key that came since (--dry-run names them)");
    }
}
