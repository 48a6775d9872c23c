//! `mangrove salvage`: turns the directory of a stopped node into an export.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use cli::SalvageArgs;
use command::error::CliError;
use command::output::{self, pluralize, sanitize};
use command::output_file::{OutputFile, is_stdout};
use model::{ClusterId, DigestKey, Key, Scope};
use serde::Serialize;
use storage::{EngineKind, KeySample, REPLICAS_DIR, SalvageDamage};

use crate::follower::damaged_copy::{self, DAMAGED_COPY_DIR};
use crate::host::disk::files::read_member_meta;
use crate::member::has_recorded_damage;
use crate::replica::export::{CHUNK_BYTES, ExportEncoder};

const PRINTED_KEYS_MAX: usize = 10;

/// A store, and the identity without which its records cannot be verified.
struct Source {
    store_dir: PathBuf,
    cluster: ClusterId,
    digest_key: DigestKey,
    scope: Option<Scope>,
    /// Why the store lacks data even if its files are intact.
    known_loss: Option<&'static str>,
}

/// The output of `salvage --json`.
#[derive(Default, Serialize)]
struct Summary {
    cluster: String,
    keys: u64,
    /// Why the export may be incomplete, or null if it has all that the node had.
    damage: Option<String>,
    missing: Keys,
    possibly_deleted: Keys,
}

#[derive(Default, Serialize)]
struct Keys {
    count: u64,
    keys: Vec<String>,
}

impl From<KeySample> for Keys {
    fn from(KeySample { count, keys }: KeySample) -> Self {
        Self { count, keys: keys.iter().map(Key::to_percent).collect() }
    }
}

impl Keys {
    fn describe(&self, what: &str) -> Option<String> {
        let shown = self.keys.chunks(PRINTED_KEYS_MAX).next()?;
        let more = if self.count > shown.len() as u64 { " and more, which --json lists" } else { "" };
        Some(format!("{} {what}: {}{more}\n", pluralize(self.count, "key", "keys"), shown.join(", ")))
    }
}

pub(crate) fn run(arguments: &SalvageArgs) -> Result<(), CliError> {
    let SalvageArgs { data_dir, file, json, .. } = arguments;
    let prefix = arguments.prefix()?;
    let refuse =
        |reason: String| CliError::Refused(format!("{} cannot be salvaged: {reason}", data_dir.display()));
    let dir = data_dir.canonicalize().map_err(|error| refuse(error.to_string()))?;
    let earlier_stores =
        storage::list_damaged_dirs(&dir.join("engine")).into_iter().map(|damaged| damaged.path);
    for path in earlier_stores
        .chain([dir.join(DAMAGED_COPY_DIR), dir.join(REPLICAS_DIR).join(DAMAGED_COPY_DIR)])
        .filter(|path| path.exists())
    {
        output::print_stderr(&format!(
            "warning: the node has moved a store aside, which may have more data: salvage {} too",
            path.display()
        ));
    }
    // `engine` may be a link to another disk.
    let dir = if data_dir.ends_with("engine") { data_dir.with_file_name(".") } else { dir };
    let _lock = lock_if_stopped(&dir).map_err(refuse)?;
    let source = find_source(&dir).map_err(refuse)?;
    // A restore would take the keys that the export lacks for deleted ones.
    if let Some(scope) = source.scope.as_ref().filter(|scope| !scope.covers(&prefix)) {
        return Err(refuse(format!("its follower held only {scope}: salvage each of these with --prefix")));
    }
    let output_dir = file.with_file_name(".").canonicalize();
    let output_dir = output_dir
        .map_err(|error| CliError::Refused(format!("{} cannot be written: {error}", file.display())))?;
    if is_stdout(file) || dir.canonicalize().is_ok_and(|dir| output_dir.starts_with(dir)) {
        return Err(refuse("FILE must be a file outside that directory, and cannot be stdout".into()));
    }
    if file.symlink_metadata().is_ok() {
        return Err(CliError::Refused(format!(
            "{} exists, and may be a better copy: choose another name",
            file.display()
        )));
    }
    let target = OutputFile::open(file, 0o600).map_err(|error| CliError::Refused(error.to_string()))?;
    let summary = write_export(&source, &prefix, target, &output_dir)
        .map_err(|error| CliError::Failed(format!("{} cannot be salvaged: {error}", data_dir.display())))?;
    if *json {
        output::print_json(&summary)?;
    } else {
        let verdict = if summary.damage.is_none() { "; the store is intact" } else { "" };
        let lists = [
            summary.missing.describe("could not be read"),
            summary.possibly_deleted.describe("may have been deleted"),
        ];
        let (keys, lists) =
            (pluralize(summary.keys, "key", "keys"), String::from_iter(lists.into_iter().flatten()));
        output::print(format!("salvaged {keys}{verdict}\n{lists}"))?;
    }
    summary.damage.map_or(Ok(()), |reason| {
        Err(CliError::Partial(format!(
            "keys may be missing from the export, or have an earlier value: {}",
            sanitize(&reason)
        )))
    })
}

/// Keeps a node from starting on the directory. A store that was moved aside needs no lock.
fn lock_if_stopped(dir: &Path) -> Result<Option<File>, String> {
    let lock = File::open(dir.join("lock")).ok();
    match lock.as_ref().map(File::try_lock_shared) {
        Some(Err(TryLockError::WouldBlock)) => {
            Err("its node is running: stop it, or use `mangrove export`".into())
        }
        _ => Ok(lock),
    }
}

fn find_source(dir: &Path) -> Result<Source, String> {
    if let Some(meta) = damaged_copy::read_meta(dir) {
        return Ok(Source {
            store_dir: dir.join(REPLICAS_DIR).join(meta.store_number.to_string()),
            cluster: meta.lineage.cluster,
            known_loss: (meta
                .complete
                .is_none()
                .then_some("the follower had not completed its initial sync"))
            .or(dir.ends_with(DAMAGED_COPY_DIR).then_some("the follower found this copy damaged")),
            digest_key: meta.digest_key,
            scope: meta.scope,
        });
    }
    let is_moved_aside = EngineKind::detect(dir).is_some();
    let (data_dir, store_dir) =
        if is_moved_aside { (dir.join(".."), dir.to_owned()) } else { (dir.to_owned(), dir.join("engine")) };
    let meta = read_member_meta(&data_dir)?
        .ok_or("it has no readable file `member` or `follower`: specify the node's --data-dir")?;
    let known_loss = match is_moved_aside {
        true => Some("the member found this store damaged"),
        false if has_recorded_damage(dir) || dir.join("engine.lost").exists() => {
            Some("the member had already lost data")
        }
        false => (!meta.caught_up).then_some("the member had not caught up with the others"),
    };
    Ok(Source { store_dir, cluster: meta.cluster, digest_key: meta.digest_key, scope: None, known_loss })
}

fn write_export(
    source: &Source,
    prefix: &[u8],
    mut target: OutputFile,
    output_dir: &Path,
) -> io::Result<Summary> {
    let scratch = tempfile::Builder::new().prefix("mangrove-salvage-").tempdir_in(output_dir)?;
    std::fs::set_permissions(scratch.path(), std::os::unix::fs::PermissionsExt::from_mode(0o700))?;
    let mut encoder = ExportEncoder::new(
        source.cluster,
        &source.digest_key,
        prefix.to_vec(),
        /* includes_reserved_keys */ prefix.is_empty(),
    );
    let mut keys = 0;
    let damage =
        storage::salvage(&source.store_dir, scratch.path(), &source.digest_key, &mut |key, stored| {
            if !key.as_bytes().starts_with(prefix) {
                return Ok(());
            }
            keys += u64::from(stored.entry.is_live() && !key.is_reserved());
            encoder.append_entry(key, &stored.entry, stored.digest);
            if encoder.buffer.len() < CHUNK_BYTES {
                Ok(())
            } else {
                target.write(&std::mem::take(&mut encoder.buffer))
            }
        })?;
    target.write(&encoder.finish())?;
    target.commit(/* overwrite */ false)?;
    let summary = Summary { cluster: source.cluster.to_string(), keys, ..Summary::default() };
    Ok(match damage {
        Some(SalvageDamage { reason, missing, unindexed }) => Summary {
            damage: Some(reason),
            missing: missing.into(),
            possibly_deleted: unindexed.into(),
            ..summary
        },
        None => Summary { damage: source.known_loss.map(str::to_owned), ..summary },
    })
}
