//! Describes the access tokens that expire soon, and the progress of a rotation of the cluster secret.
//!
//! A rotation has three *steps*: a member also accepts the new secret, then uses it, and then drops the old one.

use std::collections::{BTreeMap, BTreeSet};

use api::{SecretsView, TokenExpiry};
use command::output::{Colour, sanitize};
use jiff::Timestamp;

use crate::views::member_row::MemberRow;

/// The alert `MangroveTokenExpires` has the same threshold.
const EXPIRY_NOTICE_MS: u64 = 7 * 24 * 60 * 60 * 1_000;
const NAMED_TOKENS_MAX: usize = 5;

pub(super) fn expiring_soon(mut tokens: Vec<TokenExpiry>) -> Vec<TokenExpiry> {
    tokens.retain(|token| token.remaining_ms < EXPIRY_NOTICE_MS);
    tokens
}

pub(super) fn describe_expiring_tokens(tokens: &[TokenExpiry]) -> impl Iterator<Item = String> {
    let describe = |TokenExpiry { name, expires, replaced, .. }: &TokenExpiry| {
        let time = expires.parse::<Timestamp>().map_or_else(|_| expires.clone(), |time| format!("{time:.0}"));
        sanitize(&if *replaced {
            format!("the previous token of {name} expires at {time}; its clients need the new one by then")
        } else {
            format!("the token {name} expires at {time}; replace it with `mangrove token rotate {name}`")
        })
    };
    let more = (tokens.len() > NAMED_TOKENS_MAX)
        .then(|| "more tokens expire within a week; see `mangrove token list`".to_owned());
    tokens.iter().take(NAMED_TOKENS_MAX).map(describe).chain(more)
}

/// Returns nothing if all members that report their secrets have the same single one, and accept this command's token.
pub(super) fn describe_secrets(members: &[&MemberRow]) -> Vec<(Colour, String)> {
    let mut lines = Vec::new();
    let refusing = names(members, |row| row.refuses_token);
    if !refusing.is_empty() {
        let advice = "if the cluster secret is being replaced, use the operator token of the new one";
        lines.push((Colour::Red, format!("this command's token is refused by {refusing}; {advice}")));
    }
    let known: Vec<&SecretsView> = members.iter().filter_map(|row| row.secrets.as_ref()).collect();
    if known.iter().flat_map(|secrets| accepted(secrets)).collect::<BTreeSet<_>>().len() < 2 {
        return lines;
    }
    let (colour, progress) = describe_progress(members, &known);
    lines.push((colour, format!("secret rotation: {progress}")));
    let mut groups: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for row in members {
        let state = match &row.secrets {
            Some(SecretsView { used, also_accepted: Some(other), .. }) => {
                format!("{used} is used, {other} is also accepted")
            }
            Some(SecretsView { used, .. }) => format!("only {used}"),
            None => "not reported; check `used=` and `accepted=` in the log".to_owned(),
        };
        groups.entry(state).or_default().push(&row.name);
    }
    for (state, names) in groups {
        lines.push((colour, sanitize(&format!("secrets of {}: {state}", names.join(", ")))));
    }
    lines
}

fn describe_progress(members: &[&MemberRow], known: &[&SecretsView]) -> (Colour, String) {
    let is_refused = |id: &String| known.iter().any(|secrets| accepted(secrets).all(|other| other != id));
    if known.iter().any(|secrets| is_refused(&secrets.used)) {
        return (Colour::Red, "some members refuse each other; give all of them the same file".to_owned());
    }
    if known.iter().flat_map(|secrets| accepted(secrets)).collect::<BTreeSet<_>>().len() > 2 {
        return (
            Colour::Red,
            "the members have different second secrets; give all of them the same file".to_owned(),
        );
    }
    let candidates: BTreeSet<&String> = known.iter().filter_map(|secrets| secrets.old.as_ref()).collect();
    // If no member knows which secret is the old one, the steps can be compared, but not numbered.
    let old = candidates.first().copied().filter(|_| candidates.len() == 1);
    let reference = old.or(known.first().map(|secrets| &secrets.used));
    let step_of = |secrets: &SecretsView| match (Some(&secrets.used) == reference, &secrets.also_accepted) {
        (true, None) => 0,
        (true, Some(_)) => 1,
        (false, Some(_)) => 2,
        (false, None) => 3,
    };
    let step = known.iter().map(|secrets| step_of(secrets)).max().unwrap_or(0);
    let waiting = names(members, |row| row.secrets.as_ref().map(step_of) != Some(step));
    let progress = match (old, waiting.is_empty()) {
        (Some(_), true) => {
            format!("step {step} of 3 is done on all members; continue with step {}", step + 1)
        }
        (Some(_), false) => format!("step {step} of 3 is waiting for {waiting}"),
        (None, true) => "all members have the same two secrets".to_owned(),
        (None, false) => "not all members have confirmed the current step".to_owned(),
    };
    (Colour::Yellow, progress)
}

fn accepted(secrets: &SecretsView) -> impl Iterator<Item = &String> {
    std::iter::once(&secrets.used).chain(&secrets.also_accepted)
}

fn names(members: &[&MemberRow], is_included: impl Fn(&MemberRow) -> bool) -> String {
    Vec::from_iter(members.iter().filter(|row| is_included(row)).map(|row| sanitize(&row.name))).join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advises_the_next_step_only_if_every_member_confirms_the_current_one() {
        // The letters are a member's used, second and old secret.
        for (states, expected) in [
            (["a", "a", ""], ""),
            (["aba", "a", "a"], "step 1 of 3 is waiting for n2, n3"),
            (["aba", "aba", ""], "step 1 of 3 is waiting for n3"),
            (["ab", "aba", "aba"], "step 1 of 3 is done on all members; continue with step 2"),
            (["baa", "aba", "ba"], "step 2 of 3 is waiting for n2"),
            (["baa", "b", "b"], "step 3 of 3 is waiting for n1"),
            (["ba", "ba", "ba"], "all members have the same two secrets"),
            (["ab", "ba", "ba"], "not all members have confirmed the current step"),
            (["baa", "aba", "a"], "some members refuse each other; give all of them the same file"),
            (
                ["aba", "aca", "aba"],
                "the members have different second secrets; give all of them the same file",
            ),
        ] {
            let rows = Vec::from_iter(states.iter().zip(1..).map(|(state, number)| {
                let mut ids = state.chars().map(String::from);
                let secrets =
                    ids.next().map(|used| SecretsView { used, also_accepted: ids.next(), old: ids.next() });
                MemberRow { name: format!("n{number}"), secrets, ..MemberRow::default() }
            }));
            let lines = describe_secrets(&Vec::from_iter(&rows));
            let first = lines.first().map_or("", |(_, line)| line.trim_start_matches("secret rotation: "));
            assert_eq!(first, expected, "{states:?}");
        }
    }
}
