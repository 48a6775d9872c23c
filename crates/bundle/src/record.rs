//! A *record* announces one stage of one revision, and never changes.
//!
//! Each agent has a fixed *position*, and a record *covers* the agents whose position is below its *threshold*. A
//! revision is *finished* once it has a record that covers all positions.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::archive::{Content, PARTS_MAX, UNPACKED_BYTES_MAX};
use crate::signature::{PublicKey, SigningKey};

pub const FORMAT: u32 = 1;
/// The threshold that covers every agent.
pub const EVERYONE: u32 = u32::MAX;
const RECORD_BYTES_MAX: usize = 4_096;
const TIME_MS_MAX: u64 = 9_999_999_999_999;

/// Returns an agent's position. It is the same for all revisions, so a fix first reaches the machines that a bad revision has harmed.
pub fn position(bundle: &str, agent: &str) -> u32 {
    let [a, b, c, d, ..] = *blake3::hash(format!("{bundle}/{agent}").as_bytes()).as_bytes();
    // The threshold just above a position must differ from `EVERYONE`.
    u32::from_be_bytes([a, b, c, d]).min(EVERYONE - 2)
}

/// The ID of a revision. Its text has a fixed width, and sorts as the ID does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RevisionId {
    pub time_ms: u64,
    pub random: u64,
    /// A revert has the ID of the failed revision with this flag, so it overrides no other revision (R9).
    pub is_revert: bool,
}

impl RevisionId {
    /// Returns an ID that exceeds `highest` (R6) and is not behind the clock (R7), or `None` if there is none.
    pub fn next(highest: Option<Self>, clock_ms: u64, random: u64) -> Option<Self> {
        let time_ms = highest.map_or(0, |id| id.time_ms + 1).max(clock_ms);
        (time_ms <= TIME_MS_MAX).then_some(Self { time_ms, random, is_revert: false })
    }
}

impl fmt::Display for RevisionId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:013}-{:016x}-{}", self.time_ms, self.random, u8::from(self.is_revert))
    }
}

impl FromStr for RevisionId {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parse = || {
            let (time_ms, random) =
                (text.get(..13)?.parse().ok()?, u64::from_str_radix(text.get(14..30)?, 16).ok()?);
            Some(Self { time_ms, random, is_revert: text.ends_with('1') })
        };
        parse().filter(|id| id.to_string() == text).ok_or("it is not the ID of a revision")
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revision {
    #[serde(with = "api::text")]
    pub id: RevisionId,
    pub content: Content,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    pub format: u32,
    pub bundle: String,
    pub revision: Revision,
    pub threshold: u32,
    /// The *bake time*: how long the revision must stay healthy before an agent or a publisher accepts it.
    pub bake_ms: u32,
    pub author: String,
    pub message: String,
    /// The files that a revert or a rollback takes back. Agents do not return to them if this revision is unhealthy (R16).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub withdraws: Option<Content>,
    /// The revision that most agents had failed to install when this one was published. It is not good.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "api::text::optional")]
    pub fixes: Option<RevisionId>,
    /// Whether the record was read with a signature, which may not have been verified.
    #[serde(skip)]
    pub is_signed: bool,
}

impl Record {
    /// Returns the name of the record's field in the index. Names sort by ID, and then by stage.
    pub fn field(&self) -> String {
        format!("{}.{:08x}", self.revision.id, self.threshold)
    }

    pub fn is_final(&self) -> bool {
        self.threshold == EVERYONE
    }

    pub fn is_rollback(&self) -> bool {
        self.withdraws.is_some() && !self.revision.id.is_revert
    }

    /// Returns a line of JSON. With a key, a second line has the signature of the first.
    pub fn encode(&self, key: Option<&SigningKey>) -> String {
        let json = serde_json::to_string(self).unwrap_or_default();
        key.map(|key| format!("{json}\n{}", key.sign(&json))).unwrap_or(json)
    }

    /// Reads an untrusted field. Unless `trusted` is empty, one of its keys must have signed the record.
    pub fn decode(
        bundle: &str,
        field: &[u8],
        value: &[u8],
        trusted: &[PublicKey],
    ) -> Result<Self, &'static str> {
        const UNREADABLE: &str = "is damaged, or needs a newer version of Mangrove";
        let text =
            str::from_utf8(value).ok().filter(|text| text.len() <= RECORD_BYTES_MAX).ok_or(UNREADABLE)?;
        let (json, signature) = text.split_once('\n').unwrap_or((text, ""));
        if !trusted.is_empty() && !trusted.iter().any(|key| key.has_signed(json, signature)) {
            return Err("has no signature from a trusted key");
        }
        let record = serde_json::from_str(json)
            .ok()
            .filter(|record: &Self| record.format == FORMAT)
            .ok_or(UNREADABLE)?;
        if record.bundle != bundle || record.field().as_bytes() != field {
            return Err("was published under another name");
        }
        if record.revision.content.parts > PARTS_MAX || record.revision.content.bytes > UNPACKED_BYTES_MAX {
            return Err("exceeds the size limits");
        }
        Ok(Self { is_signed: !signature.is_empty(), ..record })
    }
}
