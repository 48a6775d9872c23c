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
            Self::Members(number) => usize::from(number.get()),
            Self::Quorum => members / 2 + 1,
            Self::All => members.max(1),
        }
    }
}

impl fmt::Display for HowMany {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Members(number) => write!(f, "{number}"),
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
    pub fn names(&self, own: &str, weakly: bool) -> bool {
        let Self::These(tags) = self else { return true };
        tags.iter().any(|tag| tag == own || (weakly && tag.strip_prefix("W/") == Some(own)))
    }
}

impl fmt::Display for Tags {
    /// As `If-Match` carries them.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::These(tags) = self else { return f.write_str("*") };
        for (place, tag) in tags.iter().enumerate() {
            write!(f, "{}\"{tag}\"", if place == 0 { "" } else { ", " })?;
        }
        Ok(())
    }
}

impl FromStr for Tags {
    type Err = TagsError;

    /// From the form that `If-Match` and `If-None-Match` have (RFC 9110, 13.1). A weak tag keeps its `W/`. Elements of the list that
    /// are empty do not count (5.6.1.2).
    fn from_str(text: &str) -> Result<Self, TagsError> {
        let between = [' ', '\t', ','];
        let mut rest = text.trim_matches(between);
        if rest == "*" {
            return Ok(Self::Any);
        }
        let mut tags = Vec::new();
        loop {
            let (weak, quoted) = rest.strip_prefix("W/").map_or(("", rest), |strong| ("W/", strong));
            let (tag, behind) =
                quoted.strip_prefix('"').and_then(|tag| tag.split_once('"')).ok_or(TagsError)?;
            if tag.bytes().any(|byte| byte <= b' ' || byte == 0x7f) {
                return Err(TagsError);
            }
            tags.push(format!("{weak}{tag}"));
            let behind = behind.trim_start_matches([' ', '\t']);
            if behind.is_empty() {
                return Ok(Self::These(tags));
            }
            rest = behind.strip_prefix(',').ok_or(TagsError)?.trim_start_matches(between);
        }
    }
}

/// What must hold of the values that a key shows, for a write to be done.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Conditions {
    /// `If-Match`: there is a value, and every sibling is named. So nobody replaces one that was not seen.
    pub if_match: Option<Tags>,
    /// `If-None-Match`: no sibling is named.
    pub if_none_match: Option<Tags>,
}

impl Conditions {
    /// Whether they hold of these siblings.
    pub fn hold(&self, shown: &[&Sibling]) -> bool {
        let matches =
            |tags: &Tags| !shown.is_empty() && shown.iter().all(|sibling| tags.names(&sibling.tag(), false));
        let matches_none = |tags: &Tags| !shown.iter().any(|sibling| tags.names(&sibling.tag(), true));
        self.if_match.as_ref().is_none_or(matches) && self.if_none_match.as_ref().is_none_or(matches_none)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Dot, Expiry, Hlc, WriterId};

    #[test]
    fn how_many_is_a_number_or_a_word() {
        for (text, of_three, of_four) in [("1", 1, 1), ("quorum", 2, 3), ("all", 3, 4), ("7", 7, 7)] {
            let how_many: HowMany = text.parse().unwrap();
            assert_eq!(
                (how_many.of(3), how_many.of(4), how_many.to_string()),
                (of_three, of_four, text.into())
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
    fn tags_are_read_as_they_are_written() {
        let these = |tags: &[&str]| Ok(Tags::These(tags.iter().map(|tag| (*tag).to_owned()).collect()));
        for (text, tags) in [
            ("*", Ok(Tags::Any)),
            (" \"a\" ", these(&["a"])),
            ("\"a\",\"b,c\" ,\tW/\"d\"", these(&["a", "b,c", "W/d"])),
            ("\"\"", these(&[""])),
            ("\"a\",", these(&["a"])),
            (", ,\"a\",\t, \"b\" , ", these(&["a", "b"])),
        ] {
            assert_eq!(text.parse(), tags, "{text}");
        }
        for text in ["", ",", "a", "\"a", "a\"", "\"a\" \"b\"", "*, \"a\"", "\"a\", *", "w/\"a\"", "\"a b\""]
        {
            assert_eq!(text.parse::<Tags>(), Err(TagsError), "{text}");
        }
        let two = Tags::These(vec!["a".into(), "b".into()]);
        assert_eq!(two.to_string().parse(), Ok(two));
    }

    #[test]
    fn a_condition_is_judged_by_all_that_is_shown() {
        let sibling = |t| {
            let dot = Dot { hlc: Hlc::new(t, 0), writer: WriterId(1) };
            Sibling::new(dot, Bytes::from_static(b"v"), None, Expiry::NEVER)
        };
        let (one, other) = (sibling(1), sibling(2));
        let (both, alone, none) = ([&one, &other], [&one], []);
        let tags =
            |named: &[&Sibling]| Some(Tags::These(named.iter().map(|sibling| sibling.tag()).collect()));
        let matching = |if_match| Conditions { if_match, if_none_match: None };
        assert!(matching(Some(Tags::Any)).hold(&both) && !matching(Some(Tags::Any)).hold(&none));
        assert!(matching(tags(&[&one])).hold(&alone) && !matching(tags(&[&other])).hold(&alone));
        assert!(!matching(tags(&[&other])).hold(&both), "one of them was not seen");
        assert!(matching(tags(&[&other, &one])).hold(&both));
        let new = |if_none_match| Conditions { if_match: None, if_none_match };
        assert!(new(Some(Tags::Any)).hold(&none) && !new(Some(Tags::Any)).hold(&alone));
        assert!(new(tags(&[&other])).hold(&alone) && !new(tags(&[&other])).hold(&both));
        assert!(Conditions::default().hold(&none) && Conditions::default().hold(&both));
        let weak = Some(Tags::These(vec![format!("W/{}", one.tag())]));
        assert!(!matching(weak.clone()).hold(&alone), "a weak tag proves no version");
        assert!(!new(weak).hold(&alone));
    }
}
