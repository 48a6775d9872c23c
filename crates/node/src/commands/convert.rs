//! `mangrove convert`: rewrites the store of a stopped node, to switch storage engines or to compact it.

use std::io::ErrorKind;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use cli::ConvertArgs;
use command::error::CliError;
use command::output::{self, Colour, Screen};
use command::progress::StatusLine;
use settings::Settings;
use storage::{ConversionProgress, DataDir, DataDirError, EngineError, EngineKind, EngineOptions};

use crate::host::disk::files::{is_follower_directory, update_member_file};

const NO_SPACE_MESSAGE: &str = "No space left on device";

pub(crate) fn run(arguments: &ConvertArgs) -> Result<(), CliError> {
    crate::host::disk::files::create_only_private_files();
    let display_path = arguments.data_dir.display();
    let not_a_data_dir = || {
        CliError::Refused(format!(
            "{display_path} is not a data directory, or has no data: specify the node's --data-dir"
        ))
    };
    let path = if arguments.as_owner { Path::new(".") } else { &arguments.data_dir };
    if is_follower_directory(path) {
        return Err(CliError::Refused(format!(
            "{display_path} belongs to a follower, which needs no conversion: start it with --engine and an empty \
             data directory, and it downloads the data again"
        )));
    }
    // Every data directory contains a file named `node`.
    match path.join("node").metadata() {
        Ok(metadata) if metadata.is_file() => {}
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            return Err(CliError::Refused(format!(
                "{display_path}: {error}; run the command as its owner or as root"
            )));
        }
        _ => return Err(not_a_data_dir()),
    }
    let dir = DataDir::lock_if_owner(path).map_err(|error| match error {
        DataDirError::OtherOwner { uid, gid, .. } if !arguments.as_owner => {
            let exec_error = restart_as_user(arguments, uid, gid);
            CliError::Refused(format!("{error}, and the command cannot continue as that user: {exec_error}"))
        }
        // Report the path that the user gave, because `path` is "." after a restart as the owner.
        DataDirError::InUse { pid, .. } => {
            CliError::Refused(DataDirError::InUse { path: arguments.data_dir.clone(), pid }.to_string())
        }
        error => CliError::Refused(error.to_string()),
    })?;
    let source_engine = EngineKind::detect(&dir.engine_path()).ok_or_else(not_a_data_dir)?;
    let target_engine =
        EngineKind::ALL.into_iter().find(|kind| kind.name() == arguments.engine).unwrap_or(source_engine);
    if source_engine == target_engine && !arguments.compact {
        return output::print(format!(
            "{display_path} already uses {}; --compact rewrites it anyway\n",
            target_engine.name()
        ));
    }
    update_member_file(&dir).map_err(CliError::Failed)?;
    let options = EngineOptions { cache_bytes: Settings::default().cache_memory, ..EngineOptions::default() };
    // `copied_fraction` is a fixed-point fraction that runs from 0 to 2^32.
    let (progress_total, is_quiet) = (1 << 32, false);
    let (started, mut progress) = (Instant::now(), StatusLine::new(progress_total, is_quiet));
    let mut report_progress = |status: ConversionProgress| {
        progress.update(status.copied_fraction, || {
            format!("{} % copied", status.copied_fraction * 100 / progress_total)
        })
    };
    let result = storage::convert(&dir.engine_path(), target_engine, &options, &mut report_progress);
    drop(progress);
    result.map_err(|error| match error {
        // `reason` names a symbolic link or a mount point in the engine's directory.
        EngineError::Io { kind: ErrorKind::Unsupported, reason, .. } => CliError::Refused(format!(
            "{reason}, which the command would not preserve, so nothing was changed: link or mount the whole data directory instead"
        )),
        error if error.is_damage() => CliError::Failed(format!(
            "{display_path} is damaged and was not converted; `mangrove salvage` exports its readable keys: {error}"
        )),
        error => {
            let current_engine = EngineKind::detect(&dir.engine_path()).unwrap_or(source_engine).name();
            // sled reports some operating system errors only as text.
            let is_disk_full = matches!(error, EngineError::Io { kind: ErrorKind::StorageFull, .. }) || error.to_string().contains(NO_SPACE_MESSAGE);
            let reason = if is_disk_full {
                format!("{NO_SPACE_MESSAGE} for a copy of the live data. Free space, delete keys, or move the directory to a larger disk")
            } else {
                error.to_string()
            };
            CliError::Failed(format!("{display_path} is intact and uses {current_engine}: {reason}"))
        }
    })?;
    let outcome = match target_engine.name() {
        name if source_engine == target_engine => format!("was compacted and still uses {name}"),
        name => format!("now uses {name}"),
    };
    let line = format!(
        "{display_path} {outcome}: all data was copied and verified in {:.1} s",
        started.elapsed().as_secs_f64()
    );
    output::print(format!("{}\n", Screen::stdout().paint(Colour::Green, &line)))
}

/// Replaces this process with the same command, run by another user. Returns only if that fails.
///
/// Running as root and changing the owner of the files afterwards would not be enough. An interrupted run
/// would leave files that belong to root, and the node could not remove them.
fn restart_as_user(arguments: &ConvertArgs, uid: u32, gid: u32) -> std::io::Error {
    // The new user may lack permission to traverse the parent directories of the data (such as systemd's
    // /var/lib/private) or of the executable. To avoid resolving either path later, enter the data directory
    // now, and run the executable through /proc.
    if let Err(error) = std::env::set_current_dir(&arguments.data_dir) {
        return error;
    }
    let own_executable = Path::new("/proc/self/exe");
    let executable =
        match if own_executable.exists() { Ok(own_executable.into()) } else { std::env::current_exe() } {
            Ok(executable) => executable,
            Err(error) => return error,
        };
    let mut command = Command::new(executable);
    command.arg0("mangrove").args(["convert", "--as-owner"]).args(arguments.compact.then_some("--compact"));
    command.arg("--").arg(&arguments.data_dir).arg(&arguments.engine).uid(uid).gid(gid).exec()
}
