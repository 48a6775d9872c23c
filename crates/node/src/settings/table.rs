//! Every setting of a node, once: flags, `MANGROVE_*`, TOML keys, help texts, the file that `mangrove init` writes and
//! docs/configuration.md all come from here. A file for each group, in which a new setting is a row.

mod limits;
mod node;
mod proof;
mod trials;
mod tuning;

use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use super::setting::{Group, SECRET, SWITCH, Setting, Unsaid};
use super::values::{
    NodeName, bind_address, bytes, bytes_shown, duration, host_names, millionths, millionths_shown,
    reachable, switch, switch_shown, within, word, word_shown,
};
use super::{DURABILITIES, ENGINES, GOSSIP_PORT, LOG_FORMATS, LOG_LEVELS, REPAIR_METHODS, VALUE_BYTES_LIMIT};
use crate::secret::Secrets;
use crate::settings::memory::{BODY_BYTES_MIN, CACHE_BYTES_MIN};
use crate::settings::values::{PATH, meant};

const MS: Duration = Duration::from_millis(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const DAY: Duration = Duration::from_secs(24 * 3600);
/// As `1y` is read.
const YEAR: Duration = Duration::from_secs(31_557_600);

fn put<T>(place: &mut T, value: Option<T>) -> Option<()> {
    *place = value?;
    Some(())
}

fn file(text: &str) -> Option<Option<PathBuf>> {
    meant(text).map(Some)
}

fn file_shown(file: Option<&PathBuf>) -> Option<String> {
    file.map(|file| file.display().to_string())
}

/// Reads how many there may be of something that is opened from outside.
fn places(text: &str) -> Option<Option<usize>> {
    within(text.parse().ok(), 1..=1_000_000).map(Some)
}

fn places_shown(places: Option<usize>) -> Option<String> {
    places.map(|places| places.to_string())
}

/// Every setting, in the order in which they are read and shown.
pub(crate) fn all() -> impl Iterator<Item = &'static Setting> {
    [node::ROWS, proof::ROWS, limits::ROWS, tuning::ROWS, trials::ROWS].into_iter().flatten()
}
