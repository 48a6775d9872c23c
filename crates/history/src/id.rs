//! The IDs by which users name changes.

use model::ClusterId;

const CHECK_DIGITS: usize = 3;
const TEXT_BYTES_MAX: usize = 128;

/// Identifies a write, or all requests of a range delete.
///
/// Its text ends with check digits. They keep a typing error from selecting another change, and tell an ID that the
/// cluster has never issued from one whose records are gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeId {
    /// The name of the member at which the change began.
    pub member: String,
    pub time_us: u64,
}

impl ChangeId {
    pub fn to_text(&self, cluster: ClusterId) -> String {
        let text = format!("{}-{:x}", self.member, self.time_us);
        let hash = xxhash_rust::xxh3::xxh3_64(&[&cluster.0, text.as_bytes()].concat());
        format!("{text}{:0CHECK_DIGITS$x}", hash % (1 << (4 * CHECK_DIGITS)))
    }

    /// Returns `None` unless `text` is an ID of `cluster`.
    pub fn parse(text: &str, cluster: ClusterId) -> Option<Self> {
        let is_plain = text.len() <= TEXT_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_graphic());
        let (member, time) = text.get(..text.len().checked_sub(CHECK_DIGITS)?)?.rsplit_once('-')?;
        let id = Self { member: member.to_owned(), time_us: u64::from_str_radix(time, 16).ok()? };
        (is_plain && id.to_text(cluster) == text).then_some(id)
    }
}
