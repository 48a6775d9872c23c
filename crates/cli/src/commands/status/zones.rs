//! Warns about a layout of zones that protects less than an operator may expect.

use std::collections::BTreeMap;

use command::output::sanitize;

use crate::views::member_row::MemberRow;

pub(super) fn zone_warnings(members: &[&MemberRow]) -> Vec<String> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for zone in members.iter().filter_map(|row| row.zone.as_deref()) {
        *counts.entry(zone).or_default() += 1;
    }
    let (mut warnings, total) = (Vec::new(), members.len());
    let is_down =
        |zone: &&str| members.iter().all(|row| row.zone.as_deref() != Some(zone) || row.liveness == "down");
    let down: Vec<&str> = counts.keys().copied().filter(is_down).collect();
    let outlook =
        if counts.len() - down.len() >= 2 { "still work" } else { "fail until a second zone is up" };
    for zone in &down {
        warnings.push(format!("zone {} is down; writes with w=two-zones {outlook}", sanitize(zone)));
    }
    if let Some(zone) = counts
        .keys()
        .find(|zone| counts.keys().any(|other| other != *zone && other.eq_ignore_ascii_case(zone)))
    {
        warnings
            .push(format!("zone {} has several spellings, which count as different zones", sanitize(zone)));
    }
    if let Some((zone, count)) =
        counts.iter().find(|(_, count)| down.is_empty() && total > 1 && **count > total / 2)
    {
        let advice = if counts.len() > 1 { "write with w=two-zones" } else { "add members in another zone" };
        warnings.push(format!(
            "zone {} has {count} of the {total} members, so writes with w=quorum can be lost with it: {advice}",
            sanitize(zone)
        ));
    }
    let without_zone = members.iter().filter(|row| row.responded && row.zone.is_none());
    let names: Vec<String> = without_zone.map(|row| sanitize(&row.name)).collect();
    if !counts.is_empty() && !names.is_empty() {
        warnings.push(format!("members without --zone do not count for w=two-zones: {}", names.join(", ")));
    }
    warnings
}
