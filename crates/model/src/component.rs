//! The components of counters, hashes and sets, and their encoding as the bytes of a sibling.
//!
//! Numbers in parentheses are the sizes of big-endian integers.
//!
//! ```text
//! contribution, reset marker  writer (8), end of the day (8), first increment (8), last increment (8), total (16)
//! compacted total             cutoff (8), total (16)
//! field                       name length (4), name, value
//! element                     name
//! ```

use bytes::{Buf, BufMut, Bytes};

use crate::{Hlc, Kind, WriterId};

/// The part of a counter, hash or set that one sibling holds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Component {
    /// The increments of one writer on one day.
    Contribution(Contribution),
    /// A copy of a contribution that a reset has removed. It is subtracted from any later version of that
    /// contribution, so that only the concurrent increments survive the reset.
    ResetMarker(Contribution),
    /// The sum of all earlier days.
    CompactedTotal {
        /// The total includes the contributions whose days end at or before this time.
        cutoff: Hlc,
        /// The sum.
        total: i128,
    },
    /// One field of a hash.
    Field {
        /// The name of the field.
        name: Bytes,
        /// The value of the field.
        value: Bytes,
    },
    /// One element of a set.
    Element(Bytes),
}

/// The running total of one writer's increments on one day. It names its writer itself, because an import gives
/// it a new dot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contribution {
    /// The run of the member that made the increments.
    pub writer: WriterId,
    /// The end of the day.
    pub day_end: Hlc,
    /// The time of the first increment. A writer whose contribution was removed starts again with a new time.
    pub first: Hlc,
    /// The time of the last increment.
    pub last: Hlc,
    /// The sum of the increments.
    pub total: i128,
}

impl Contribution {
    /// Returns the writer and the day, for which a counter has at most one effective reset marker.
    pub fn slot(&self) -> (WriterId, Hlc) {
        (self.writer, self.day_end)
    }

    /// Returns a key that all versions of this contribution share.
    pub fn id(&self) -> (WriterId, Hlc, Hlc) {
        (self.writer, self.day_end, self.first)
    }

    /// Returns whether `marker` cancels this contribution in whole or in part.
    pub fn is_affected_by(&self, marker: &Self) -> bool {
        self.slot() == marker.slot() && (self.first == marker.first || self.last <= marker.last)
    }
}

impl Component {
    /// Returns the kind of the sibling that holds this component.
    pub fn kind(&self) -> Kind {
        match self {
            Self::Contribution(_) => Kind::Contribution,
            Self::ResetMarker(_) => Kind::ResetMarker,
            Self::CompactedTotal { .. } => Kind::CompactedTotal,
            Self::Field { .. } => Kind::Field,
            Self::Element(_) => Kind::Element,
        }
    }

    /// Returns the name of a field or an element.
    pub fn into_name(self) -> Option<Bytes> {
        match self {
            Self::Field { name, .. } | Self::Element(name) => Some(name),
            Self::Contribution(_) | Self::ResetMarker(_) | Self::CompactedTotal { .. } => None,
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut out = Vec::new();
        match self {
            Self::Contribution(contribution) | Self::ResetMarker(contribution) => {
                let Contribution { writer, day_end, first, last, total } = *contribution;
                out.put_u64(writer.0);
                [day_end, first, last].into_iter().for_each(|time| out.put_u64(time.as_u64()));
                out.put_i128(total);
            }
            Self::CompactedTotal { cutoff, total } => {
                out.put_u64(cutoff.as_u64());
                out.put_i128(*total);
            }
            Self::Field { name, value } => {
                out.put_u32(name.len() as u32);
                out.put_slice(name);
                out.put_slice(value);
            }
            // The name may be a slice of a much larger request.
            Self::Element(name) => out.put_slice(name),
        }
        out.into()
    }

    /// Returns `None` if the payload is malformed, or if `kind` is [`Kind::Plain`].
    pub(crate) fn decode(kind: Kind, payload: &Bytes) -> Option<Self> {
        let mut rest = &payload[..];
        let component = match kind {
            Kind::Plain => return None,
            Kind::Contribution => Self::Contribution(read_contribution(&mut rest)?),
            Kind::ResetMarker => Self::ResetMarker(read_contribution(&mut rest)?),
            Kind::CompactedTotal => {
                Self::CompactedTotal { cutoff: read_time(&mut rest)?, total: rest.try_get_i128().ok()? }
            }
            Kind::Field => {
                let (name, value) = split_field(payload)?;
                return Some(Self::Field { name: payload.slice_ref(name), value: payload.slice_ref(value) });
            }
            Kind::Element => return Some(Self::Element(payload.clone())),
        };
        rest.is_empty().then_some(component)
    }
}

/// Splits the payload of a field into its name and its value.
pub(crate) fn split_field(mut payload: &[u8]) -> Option<(&[u8], &[u8])> {
    let name_len = payload.try_get_u32().ok()? as usize;
    payload.split_at_checked(name_len)
}

fn read_time(bytes: &mut &[u8]) -> Option<Hlc> {
    bytes.try_get_u64().ok().map(Hlc::from_u64)
}

fn read_contribution(bytes: &mut &[u8]) -> Option<Contribution> {
    Some(Contribution {
        writer: WriterId(bytes.try_get_u64().ok()?),
        day_end: read_time(bytes)?,
        first: read_time(bytes)?,
        last: read_time(bytes)?,
        total: bytes.try_get_i128().ok()?,
    })
}
