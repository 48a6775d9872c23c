//! Request options: the consistency level and the preconditions of a read or write.

use std::fmt;
use std::num::NonZeroU16;
use std::str::FromStr;

use thiserror::Error;

use crate::Value;

/// A consistency level: the number of members that must store a write (`w`) or respond to a read (`r`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HowMany {
    /// The level of a request that names none. A read involves only the coordinator. A write involves a majority, or three
    /// members of a large cluster, and proceeds with fewer if those are unavailable. A node can be set to keep such writes local.
    #[default]
    Default,
    /// A fixed number of members, including the coordinator.
    Members(NonZeroU16),
    /// A majority of the members.
    Quorum,
    /// All members of the cluster.
    All,
    /// Members in two zones. Only writes have this level.
    TwoZones,
    /// A majority, which also completes any conditional write that is in progress. The read sees every conditional write
    /// that an earlier request has seen. Only reads of one key have this level.
    Linearizable,
}

/// The siblings that a read returns.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SiblingSelection {
    /// Only the sibling with the greatest dot (write ID), which is the one with the latest timestamp.
    #[default]
    Winner,
    /// All unexpired siblings.
    All,
    /// Like `All`, but the context token covers only the winner. This is for HEAD requests, because a response
    /// without a body cannot show the other siblings.
    AllWithoutBody,
}

/// The error returned when a string is not a valid consistency level.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error(
    "the member count must be a number from 1 to 65535, 'quorum' or 'all', 'two-zones' for a write, or 'linearizable' for a read"
)]
pub struct HowManyError;

impl HowMany {
    /// Only the coordinator.
    pub const ONE: Self = Self::Members(NonZeroU16::MIN);

    /// In a larger cluster, a write with the default level involves three members, so that its cost does not grow.
    pub const MAJORITY_MEMBERS_MAX: usize = 17;

    /// Returns `level` if this is the default level.
    #[must_use]
    pub fn or(self, level: Self) -> Self {
        if self == Self::Default { level } else { self }
    }

    /// Returns how many members this level requires of a write in a cluster of `cluster_size` members. For `Members`,
    /// the result may exceed the size of the cluster.
    pub fn of(self, cluster_size: usize) -> usize {
        match self {
            Self::Members(count) => usize::from(count.get()),
            Self::Default if cluster_size > Self::MAJORITY_MEMBERS_MAX => 3,
            Self::Default | Self::Quorum | Self::Linearizable => cluster_size / 2 + 1,
            Self::All => cluster_size.max(1),
            Self::TwoZones => 2,
        }
    }
}

impl fmt::Display for HowMany {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Members(count) => write!(f, "{count}"),
            Self::Default => f.write_str("default"),
            Self::Quorum => f.write_str("quorum"),
            Self::All => f.write_str("all"),
            Self::TwoZones => f.write_str("two-zones"),
            Self::Linearizable => f.write_str("linearizable"),
        }
    }
}

impl FromStr for HowMany {
    type Err = HowManyError;

    fn from_str(text: &str) -> Result<Self, HowManyError> {
        match text {
            "default" => Ok(Self::Default),
            "quorum" => Ok(Self::Quorum),
            "all" => Ok(Self::All),
            "two-zones" => Ok(Self::TwoZones),
            "linearizable" => Ok(Self::Linearizable),
            // `parse` alone would accept a leading `+`.
            _ if !text.bytes().all(|byte| byte.is_ascii_digit()) => Err(HowManyError),
            _ => text.parse().map(Self::Members).map_err(|_| HowManyError),
        }
    }
}

/// The entity tags in an `If-Match` or `If-None-Match` header.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tags {
    /// `*`, which matches any value.
    Any,
    /// A list of tags, without quotes.
    These(Vec<String>),
}

/// The error returned when a string is not a valid list of entity tags.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("expected '*' or a comma-separated list of double-quoted entity tags")]
pub struct TagsError;

impl Tags {
    /// Creates a list that contains a single tag.
    pub fn one(tag: impl Into<String>) -> Self {
        Self::These(vec![tag.into()])
    }

    /// Returns whether these tags match the strong tag `etag`. They match if they are `*` or if the list
    /// contains `etag`. A weak tag in the list matches only if `allow_weak` is set.
    pub fn names(&self, etag: &str, allow_weak: bool) -> bool {
        let Self::These(tags) = self else { return true };
        tags.iter().any(|tag| tag == etag || (allow_weak && tag.strip_prefix("W/") == Some(etag)))
    }
}

impl fmt::Display for Tags {
    /// Formats the tags as the value of an `If-Match` header.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::These(tags) = self else { return f.write_str("*") };
        for (index, tag) in tags.iter().enumerate() {
            write!(f, "{}\"{tag}\"", if index == 0 { "" } else { ", " })?;
        }
        Ok(())
    }
}

impl FromStr for Tags {
    type Err = TagsError;

    /// Parses the value of an `If-Match` or `If-None-Match` header (RFC 9110, section 13.1). A weak tag keeps
    /// its `W/` prefix. Empty list elements are ignored (section 5.6.1.2).
    fn from_str(text: &str) -> Result<Self, TagsError> {
        let separators = [' ', '\t', ','];
        let mut rest = text.trim_matches(separators);
        if rest == "*" {
            return Ok(Self::Any);
        }
        let mut tags = Vec::new();
        loop {
            let (weak_prefix, quoted) = rest.strip_prefix("W/").map_or(("", rest), |quoted| ("W/", quoted));
            let (tag, after_tag) =
                quoted.strip_prefix('"').and_then(|tag| tag.split_once('"')).ok_or(TagsError)?;
            if tag.bytes().any(|byte| byte <= b' ' || byte == 0x7f) {
                return Err(TagsError);
            }
            tags.push(format!("{weak_prefix}{tag}"));
            let after_tag = after_tag.trim_start_matches([' ', '\t']);
            if after_tag.is_empty() {
                return Ok(Self::These(tags));
            }
            rest = after_tag.strip_prefix(',').ok_or(TagsError)?.trim_start_matches(separators);
        }
    }
}

/// The conditions that a key's visible siblings must meet for a write to proceed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preconditions {
    /// `If-Match`: the key must have a value, and the winner (the sibling with the greatest dot) must match. A write
    /// without a context token then replaces only the siblings that match.
    pub if_match: Option<Tags>,
    /// `If-None-Match`: no sibling may match.
    pub if_none_match: Option<Tags>,
}

impl Preconditions {
    /// Returns whether there are no conditions.
    pub fn is_empty(&self) -> bool {
        self.if_match.is_none() && self.if_none_match.is_none()
    }

    /// Returns whether the given siblings meet both conditions.
    pub fn are_met_by(&self, visible_siblings: &[Value]) -> bool {
        // `Tags::names` tests whether the tags match an ETag. Its last argument allows weak tags, which only
        // `If-None-Match` accepts.
        let matches_winner = |tags: &Tags| {
            let winner = visible_siblings.iter().max_by_key(|sibling| sibling.dot);
            winner.is_some_and(|winner| tags.names(&winner.etag(), false))
        };
        let matches_none =
            |tags: &Tags| !visible_siblings.iter().any(|sibling| tags.names(&sibling.etag(), true));
        self.if_match.as_ref().is_none_or(matches_winner)
            && self.if_none_match.as_ref().is_none_or(matches_none)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Dot, Expiry, Hlc, WriterId};

    #[test]
    fn consistency_level_parses_from_number_or_keyword() {
        for (text, expected_for_three, expected_for_four) in
            [("1", 1, 1), ("quorum", 2, 3), ("all", 3, 4), ("7", 7, 7), ("two-zones", 2, 2)]
        {
            let level: HowMany = text.parse().unwrap();
            // `of(n)` is the number of members that the level requires in a cluster of n.
            assert_eq!(
                (level.of(3), level.of(4), level.to_string()),
                (expected_for_three, expected_for_four, text.into())
            );
        }
        for text in
            ["", "0", "+1", "-1", "1.0", " 1", "65536", "99999999999999999999", "Quorum", "one", "\u{661}"]
        {
            assert_eq!(text.parse::<HowMany>(), Err(HowManyError), "{text}");
        }
        assert_eq!([1, 3, 17, 18, 200].map(|size| HowMany::Default.of(size)), [1, 2, 9, 3, 3]);
    }

    #[test]
    fn tags_parse_and_round_trip() {
        let tag_list = |tags: &[&str]| Ok(Tags::These(tags.iter().map(|tag| (*tag).to_owned()).collect()));
        for (text, tags) in [
            ("*", Ok(Tags::Any)),
            (" \"a\" ", tag_list(&["a"])),
            ("\"a\",\"b,c\" ,\tW/\"d\"", tag_list(&["a", "b,c", "W/d"])),
            ("\"\"", tag_list(&[""])),
            ("\"a\",", tag_list(&["a"])),
            (", ,\"a\",\t, \"b\" , ", tag_list(&["a", "b"])),
        ] {
            assert_eq!(text.parse(), tags, "{text}");
        }
        for text in ["", ",", "a", "\"a", "a\"", "\"a\" \"b\"", "*, \"a\"", "\"a\", *", "w/\"a\"", "\"a b\""]
        {
            assert_eq!(text.parse::<Tags>(), Err(TagsError), "{text}");
        }
        let two_tags = Tags::These(vec!["a".into(), "b".into()]);
        assert_eq!(two_tags.to_string().parse(), Ok(two_tags));
    }

    #[test]
    fn if_match_tests_the_winner_and_if_none_match_every_sibling() {
        let value = |millis| {
            let dot = Dot { hlc: Hlc::new(millis, 0), writer: WriterId(1) };
            let mut entry = crate::Entry::default();
            entry.insert(crate::Sibling::new(dot, Bytes::from_static(b"v"), None, Expiry::NEVER));
            entry.values_at(Hlc::ZERO, crate::TtlAdoption::default()).remove(0)
        };
        let (first, second) = (value(1), value(2));
        let (both, only_first, none) = ([value(1), value(2)], [value(1)], []);
        let tags_of =
            |values: &[&Value]| Some(Tags::These(values.iter().map(|value| value.etag()).collect()));
        let with_if_match = |if_match| Preconditions { if_match, if_none_match: None };
        assert!(
            with_if_match(Some(Tags::Any)).are_met_by(&both)
                && !with_if_match(Some(Tags::Any)).are_met_by(&none)
        );
        assert!(
            with_if_match(tags_of(&[&first])).are_met_by(&only_first)
                && !with_if_match(tags_of(&[&second])).are_met_by(&only_first)
        );
        assert!(with_if_match(tags_of(&[&second])).are_met_by(&both));
        assert!(!with_if_match(tags_of(&[&first])).are_met_by(&both), "a read returns the other sibling");
        assert!(with_if_match(tags_of(&[&second, &first])).are_met_by(&both));
        let with_if_none_match = |if_none_match| Preconditions { if_match: None, if_none_match };
        assert!(
            with_if_none_match(Some(Tags::Any)).are_met_by(&none)
                && !with_if_none_match(Some(Tags::Any)).are_met_by(&only_first)
        );
        assert!(
            with_if_none_match(tags_of(&[&second])).are_met_by(&only_first)
                && !with_if_none_match(tags_of(&[&second])).are_met_by(&both)
        );
        assert!(Preconditions::default().are_met_by(&none) && Preconditions::default().are_met_by(&both));
        let weak = Some(Tags::These(vec![format!("W/{}", first.etag())]));
        assert!(!with_if_match(weak.clone()).are_met_by(&only_first), "If-Match ignores weak tags");
        assert!(!with_if_none_match(weak).are_met_by(&only_first));
    }
}
