//! Names the members that differ in a setting that must be equal on all of them.

use std::collections::BTreeMap;

use command::output::sanitize;

use crate::views::member_row::MemberRow;

/// Returns a line for each such setting, with the rarest value first. A member that does not report it is left out.
pub(super) fn describe_differing_settings<'a>(members: impl Iterator<Item = &'a MemberRow>) -> Vec<String> {
    let mut names_by_value_by_key: BTreeMap<&str, BTreeMap<&str, Vec<&str>>> = BTreeMap::new();
    for row in members {
        for (key, value) in &row.settings {
            names_by_value_by_key.entry(key).or_default().entry(value).or_default().push(&row.name);
        }
    }
    let describe = |(key, names_by_value): (&str, BTreeMap<&str, Vec<&str>>)| {
        let mut groups = Vec::from_iter(names_by_value);
        groups.sort_by_key(|(_, names)| names.len());
        let groups = Vec::from_iter(groups.iter().map(|(value, names)| {
            format!("{} on {}", if value.is_empty() { "unset" } else { value }, names.join(", "))
        }));
        sanitize(&format!(
            "the setting {key} must be equal on all members, but it is {}",
            groups.join(", and ")
        ))
    };
    names_by_value_by_key.into_iter().filter(|(_, groups)| groups.len() > 1).map(describe).collect()
}
