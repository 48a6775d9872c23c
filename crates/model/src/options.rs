//! The options of a read or a write: how many members are to take part, and under which condition.

use std::fmt;
use std::num::NonZeroU16;
use std::str::FromStr;

use thiserror::Error;

use crate::Sibling;

/// How many members are to have stored a write, or to have said what they hold: `w` and `r`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HowMany {
    /// So many, the node that is asked counted in.
    Members(NonZeroU16),
    /// More than half of the membership.
    Quorum,
    /// Each member of the cluster.
    All,
}

/// A text that does not say how many.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("how many members is a number from 1 to 65535, 'quorum' or 'all'")]
pub struct HowManyError;

impl Default for HowMany {
    /// The node that is asked.
    fn default() -> Self {
        Self::Members(NonZeroU16::MIN)
    }
}

impl HowMany {
    /// How many that are in a membership of so many members. It may be more than there are.
    pub fn of(self, members: usize) -> usize {
        match self {
            Self::Members(count) => usize::from(count.get()),
            Self::Quorum => members / 2 + 1,
            Self::All => members.max(1),
        }
    }
}

impl fmt::Display for HowMany {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Members(count) => write!(f, "{count}"),
            Self::Quorum => f.write_str("quorum"),
            Self::All => f.write_str("all"),
        }
    }
}

impl FromStr for HowMany {
    type Err = HowManyError;

    fn from_str(text: &str) -> Result<Self, HowManyError> {
        match text {
            "quorum" => Ok(Self::Quorum),
            "all" => Ok(Self::All),
            // A sign is no digit.
            _ if !text.bytes().all(|byte| byte.is_ascii_digit()) => Err(HowManyError),
            _ => text.parse().map(Self::Members).map_err(|_| HowManyError),
        }
    }
}

/// Entity tags as a condition names them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Tags {
    /// `*`: any value.
    Any,
    /// These, without quotes.
    These(Vec<String>),
}

/// Why a text names no entity tags.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("entity tags are '*', or one or more in double quotes with commas between")]
pub struct TagsError;

impl Tags {
    /// The tag of one version.
    pub fn one(tag: impl Into<String>) -> Self {
        Self::These(vec![tag.into()])
    }

    /// Whether they name the version that has this tag of its own; weakly, also by a weak one.
    pub fn names(&self, etag: &str, allow_weak: bool) -> bool {
        let Self::These(tags) = self else { return true };
        tags.iter().any(|tag| tag == etag || (allow_weak && tag.strip_prefix("W/") == Some(etag)))
    }
}

impl fmt::Display for Tags {
    /// As `If-Match` carries them.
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

    /// From the form that `If-Match` and `If-None-Match` have (RFC 9110, 13.1). A weak tag keeps its `W/`. Elements of the list that
    /// are empty do not count (5.6.1.2).
    fn from_str(text: &str) -> Result<Self, TagsError> {
        let separators = [' ', '\t', ','];
        let mut rest = text.trim_matches(separators);
        if rest == "*" {
            return Ok(Self::Any);
        }
        let mut tags = Vec::new();
        loop {
            let (weak_prefix, quoted) = rest.strip_prefix("W/").map_or(("", rest), |strong| ("W/", strong));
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

/// What must hold of the values that a key shows, for a write to be done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Preconditions {
    /// `If-Match`: there is a value, and every sibling is named. So nobody replaces one that was not seen.
    pub if_match: Option<Tags>,
    /// `If-None-Match`: no sibling is named.
    pub if_none_match: Option<Tags>,
}

impl Preconditions {
    /// Whether they hold of these siblings.
    pub fn are_met_by(&self, visible_siblings: &[&Sibling]) -> bool {
        let matches_all = |tags: &Tags| {
            !visible_siblings.is_empty()
                && visible_siblings.iter().all(|sibling| tags.names(&sibling.etag(), false))
        };
        let matches_none =
            |tags: &Tags| !visible_siblings.iter().any(|sibling| tags.names(&sibling.etag(), true));
        self.if_match.as_ref().is_none_or(matches_all) && self.if_none_match.as_ref().is_none_or(matches_none)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Dot, Expiry, Hlc, WriterId};

    #[test]
    fn how_many_parses_number_or_keyword() {
        for (text, expected_for_three, expected_for_four) in
            [("1", 1, 1), ("quorum", 2, 3), ("all", 3, 4), ("7", 7, 7)]
        {
            let how_many: HowMany = text.parse().unwrap();
            assert_eq!(
                (how_many.of(3), how_many.of(4), how_many.to_string()),
                (expected_for_three, expected_for_four, text.into())
            );
        }
        for text in
            ["", "0", "+1", "-1", "1.0", " 1", "65536", "99999999999999999999", "Quorum", "one", "\u{661}"]
        {
            assert_eq!(text.parse::<HowMany>(), Err(HowManyError), "{text}");
        }
        assert_eq!(HowMany::default().of(3), 1);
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
    fn preconditions_apply_to_all_visible_siblings() {
        let sibling = |millis| {
            let dot = Dot { hlc: Hlc::new(millis, 0), writer: WriterId(1) };
            Sibling::new(dot, Bytes::from_static(b"v"), None, Expiry::NEVER)
        };
        let (first, second) = (sibling(1), sibling(2));
        let (both, only_first, none) = ([&first, &second], [&first], []);
        let tags_of = |siblings: &[&Sibling]| {
            Some(Tags::These(siblings.iter().map(|sibling| sibling.etag()).collect()))
        };
        let with_if_match = |if_match| Preconditions { if_match, if_none_match: None };
        assert!(
            with_if_match(Some(Tags::Any)).are_met_by(&both)
                && !with_if_match(Some(Tags::Any)).are_met_by(&none)
        );
        assert!(
            with_if_match(tags_of(&[&first])).are_met_by(&only_first)
                && !with_if_match(tags_of(&[&second])).are_met_by(&only_first)
        );
        assert!(!with_if_match(tags_of(&[&second])).are_met_by(&both), "one of them was not seen");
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
        assert!(!with_if_match(weak.clone()).are_met_by(&only_first), "a weak tag proves no version");
        assert!(!with_if_none_match(weak).are_met_by(&only_first));
    }
}
