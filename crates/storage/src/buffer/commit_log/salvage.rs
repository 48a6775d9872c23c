//! Copies what is readable of the commit log of a damaged engine.

use std::fs::{self, File};
use std::io;
use std::path::Path;

use files::create_dir_durably;

use super::replay::read_readable_blocks;
use super::{DIR_NAME, MARKER_FILE, SEGMENT_FILES};
use crate::engine::read_retry::{ReadOutcome, with_retries};

/// Copies the log's files to another engine directory. Parts that stay unreadable are left out, because they must not
/// keep the node from its refill. The caller must record a loss.
pub(crate) fn copy(engine_dir: &Path, to: &Path) -> io::Result<()> {
    let (from, to) = (engine_dir.join(DIR_NAME), to.join(DIR_NAME));
    for name in SEGMENT_FILES.into_iter().chain([MARKER_FILE]).filter(|name| from.join(name).is_file()) {
        let (bytes, outcome) = with_retries(|| read_readable_blocks(&File::open(from.join(name))?))
            .unwrap_or_else(|error| (Vec::new(), ReadOutcome::MostlyUnreadable(error)));
        if let ReadOutcome::BadBlocks(error) | ReadOutcome::MostlyUnreadable(error) = outcome {
            tracing::error!(file = name, %error, "a part of the damaged engine's commit log is unreadable");
        }
        create_dir_durably(&to)?;
        fs::write(to.join(name), bytes)?;
    }
    Ok(())
}
