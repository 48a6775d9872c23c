//! Taking an export back into a cluster. What becomes of each value the node decides that is asked; nothing is replaced, and
//! what was deleted since comes back only when somebody says so who was shown how much that is (H18).

use std::path::Path;

use clap::Args;
use client::{ImportOptions, Refused};
use command::outlet::is_read_once;
use http_api::IMPORT_BYTES_MAX;
use model::{ExportHead, ExportItem, ExportWriter, Exported};

use super::super::endpoint::{Endpoints, Remote};
use super::super::error::CliError;
use super::super::keys;
use super::super::output::{self, Screen, bytes_shown, counted};
use super::super::progress::Progress;
use super::outcome::Outcome;
use super::restore;
use super::retry::{Way, import_part};
use crate::cli::export::ExportFile;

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
    pub(super) delete_added: bool,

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
    let outcome = if how.restore { restore::run(&run, how).await? } else { bring(&run, how).await? };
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
        let deleted = counted(outcome.values.deleted, "value", "values");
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
        mut wanted: impl FnMut(&Exported) -> bool,
    ) -> Result<Outcome, CliError> {
        let mut file = ExportFile::open(self.file, self.from)?;
        let mut progress = Progress::new(file.bytes, self.json);
        let mut outcome = Outcome { of: self.of(&file.head)?, ..Outcome::default() };
        let mut part = Part::new(&file);
        // An export has the cluster's own keys, too: no import takes them.
        let mut wanted = |one: &Exported| {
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
                progress.show(offset, || format!("{done} keys, {}", bytes_shown(offset)));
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
    fn of(&self, head: &ExportHead) -> Result<Vec<u8>, CliError> {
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
        let head = ExportHead { prefix: Vec::new(), ..file.head.clone() };
        let writer = ExportWriter::begin(&head, &mut bytes);
        Self { bytes, writer, entries: 0, values: 0, offset: file.offset() }
    }

    fn is_full(&self) -> bool {
        self.bytes.len() >= PART_BYTES || self.entries >= PART_ENTRIES as u64
    }

    fn add(&mut self, exported: &Exported, outcome: &mut Outcome) {
        let Exported { key, entry, hash } = exported;
        let values = entry.siblings().len() as u64;
        if entry.weight() > IMPORT_BYTES_MAX - PART_SPARE_BYTES {
            let reason = format!(
                "its values have {} together, more than a request takes",
                bytes_shown(entry.weight() as u64)
            );
            outcome.looked_at(1, values);
            return outcome.refuse(Refused { key: key.to_percent(), reason });
        }
        self.writer.entry(key, entry, hash, &mut self.bytes);
        self.entries += 1;
        self.values += values;
    }

    async fn send(mut self, remote: &Remote, way: Way, outcome: &mut Outcome) -> Result<(), CliError> {
        if self.entries == 0 {
            return Ok(());
        }
        self.writer.end(&Default::default(), &[], &mut self.bytes);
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
