//! The first sentence of the dashboard: whether the members hold the same, since when, and what is being done about it.

use api::{Brake, Liveness, RepairMethod, RepairOutcome, RepairPhase, RepairSession, Repairs};
use maud::{Markup, html};

use super::charts;
use super::format::{bytes, clock, counted, grouped, names, span};
use crate::dashboard;
use crate::dashboard::format::ago;
use crate::dashboard::members::{matrix, members};
use crate::view::{ClusterView, MemberView, PairView, SampleView, lasts_ms, may_differ};

/// How things stand, as a colour shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tone {
    /// All hold the same, but for the last moments.
    Same,
    /// They differ, and are being made equal.
    Differs,
    /// Somebody is missing.
    Away,
}

impl Tone {
    pub(super) fn class(self) -> &'static str {
        match self {
            Tone::Same => "same",
            Tone::Differs => "differs",
            Tone::Away => "away",
        }
    }
}

/// What the dashboard says first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub tone: Tone,
    pub title: String,
    /// Sentences under it.
    pub detail: Vec<String>,
}

/// The same of a moment that is past: so many members, so many of them away, so old a difference.
pub(super) fn tone(members: usize, away: usize, difference_age_ms: Option<u64>) -> Tone {
    match difference_age_ms {
        _ if away > 0 => Tone::Away,
        Some(age) if age > lasts_ms(members) => Tone::Differs,
        _ => Tone::Same,
    }
}

pub(super) fn verdict(view: &ClusterView, repairs: &Repairs) -> Verdict {
    let now = repairs.now_ms;
    let own = view.own();
    let reason: Vec<String> = view.node.reason.iter().map(|reason| first_upper(reason)).collect();
    if own.is_none() {
        let is = if view.cluster.is_none() { "belongs to no cluster yet" } else { "is no member any more" };
        return Verdict { tone: Tone::Away, title: format!("{} {is}.", view.node.name), detail: reason };
    }
    let away: Vec<&MemberView> = view.members.iter().filter(|member| is_away(member)).collect();
    let mut verdict = match away.as_slice() {
        [] if view.members.len() == 1 => alone(view),
        [] => together(view, now),
        away => apart(view, away, now),
    };
    if view.node.ready != Some(true) {
        // Whoever looks at this node wants to know that first.
        let title = format!("{} does not serve its clients now.", view.node.name);
        let others = std::mem::replace(&mut verdict.title, title);
        verdict.detail.splice(0..0, reason.into_iter().chain([others]));
        verdict.tone = Tone::Away;
    }
    verdict.detail.extend(view.node.warnings.iter().map(|warning| warning.detail.clone()));
    verdict
        .detail
        .extend(repairs.repairs.iter().find(|session| session.outcome.is_none()).map(done_about_it));
    verdict
}

pub(super) fn is_away(member: &MemberView) -> bool {
    matches!(member.liveness, Liveness::Down | Liveness::Left)
}

fn alone(view: &ClusterView) -> Verdict {
    let detail = format!(
        "{} is the only member: nobody holds a copy of its {}. `mangrove serve --join {}` on another machine makes one.",
        view.node.name,
        counted(view.keys, "key", "keys"),
        view.node.gossip
    );
    Verdict {
        tone: Tone::Same,
        title: "One member, and nobody to agree with.".to_owned(),
        detail: vec![detail],
    }
}

/// All members answer.
fn together(view: &ClusterView, now: u64) -> Verdict {
    let all = view.members.len();
    let both =
        if all == 2 { "Both members".to_owned() } else { format!("All {} members", grouped(all as u64)) };
    let Some(at) = view.converged_at else {
        let detail = "That all of them hold the same was not proven yet.".to_owned();
        let title = format!("{both} answer, and are being compared.");
        return Verdict { tone: Tone::Differs, title, detail: vec![detail] };
    };
    let (time, ago) = (clock(at.0, now), span(at.age_ms(now)));
    let proven = format!("Everything written until {time}, {ago} ago, is proven to be on each of them.");
    match view.difference_age_ms {
        None => {
            Verdict { tone: Tone::Same, title: format!("{both} hold the same data."), detail: vec![proven] }
        }
        Some(age) if age <= lasts_ms(all) => {
            let title = format!("{both} agree, but for the last moments.");
            Verdict {
                tone: Tone::Same,
                title,
                detail: vec![proven, "What came later is on its way.".to_owned()],
            }
        }
        Some(_) => {
            let unheard = unheard(view, now);
            let (title, later) = if unheard.is_empty() {
                (format!("The members have differed for {ago}."), lagging(view))
            } else {
                let has = if unheard.len() == 1 { "has" } else { "have" };
                let later = "It answers, and no session with it comes to its end: what came later may be missing there, or here.";
                (format!("{} {has} not been compared for {ago}.", names(&unheard)), later.to_owned())
            };
            Verdict { tone: Tone::Differs, title, detail: vec![proven, later] }
        }
    }
}

/// Where all roots are equal as last heard: of whom that was too long ago to say anything.
fn unheard(view: &ClusterView, now: u64) -> Vec<&str> {
    let all = view.members.len();
    let Some(own) = view.own() else { return Vec::new() };
    if view.members.iter().any(|member| member.root != own.root && member.refused.is_none()) {
        return Vec::new();
    }
    let unheard = view.members.iter().filter(|member| may_differ(member, own, all, now));
    unheard.map(|member| member.name.as_str()).collect()
}

/// Who may lack something that was written since all were equal.
fn lagging(view: &ClusterView) -> String {
    let least = view.members.iter().map(|member| member.holds_until).min().flatten();
    let behind: Vec<&str> = view
        .members
        .iter()
        .filter(|member| member.holds_until <= least)
        .map(|member| member.name.as_str())
        .collect();
    format!("What came later may be missing on {}.", names(&behind))
}

/// Some do not answer.
fn apart(view: &ClusterView, away: &[&MemberView], now: u64) -> Verdict {
    let others = view.members.len() - away.len();
    let gone: Vec<&str> = away.iter().map(|member| member.name.as_str()).collect();
    let one = away.len() == 1;
    let title = match others {
        1 if view.members.len() > 2 => "No other member answers.".to_owned(),
        _ => format!("{} {} not answer.", names(&gone), if one { "does" } else { "do" }),
    };
    let mut detail = Vec::new();
    let here: Vec<&MemberView> = view.members.iter().filter(|member| !is_away(member)).collect();
    let own = here.iter().find(|member| member.id == view.node.id);
    let equal =
        own.is_some_and(|own| !here.iter().any(|other| may_differ(other, own, view.members.len(), now)));
    let named = names(&here.iter().map(|member| member.name.as_str()).collect::<Vec<_>>());
    detail.push(match others {
        1 => format!("{} goes on alone: what is written here is on no other disk.", view.node.name),
        _ if equal => format!("{named} hold the same data."),
        _ => format!("{named} are becoming equal."),
    });
    let whom = if one { gone.concat() } else { "Each of them".to_owned() };
    if let Some(at) = away.iter().map(|member| member.holds_until).min().flatten() {
        let (time, ago) = (clock(at.0, now), span(at.age_ms(now)));
        let it = if one { "it gets when it returns" } else { "they get when they return" };
        detail.push(format!("{whom} has everything written until {time}, {ago} ago; what came later {it}."));
    }
    Verdict { tone: Tone::Away, title, detail }
}

/// What repair does at this moment.
fn done_about_it(session: &RepairSession) -> String {
    let peer = &session.peer;
    match session.phase {
        RepairPhase::Opening | RepairPhase::Finding => format!("Being compared with {peer} now."),
        _ => {
            let moved = counted(session.sent + session.received, "key", "keys");
            let rate = bytes(session.rate_bytes_per_second);
            let left =
                session.remaining_ms.map(|ms| format!(", {} left", span(ms + 999))).unwrap_or_default();
            format!("Repairing with {peer} now: {moved} exchanged, {rate} a second{left}.")
        }
    }
}

fn first_upper(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().map(|first| first.to_uppercase().chain(letters).collect()).unwrap_or_default()
}

// The first page: how things stand, then why.

/// Characters of a root that are shown: enough to compare by eye.
const ROOT_CHARS: usize = 12;
/// Ended repairs that are shown.
const REPAIRS_SHOWN: usize = 5;

/// All that the first page is made of.
pub(super) struct Seen {
    pub cluster: ClusterView,
    pub pairs: Vec<PairView>,
    pub repairs: Repairs,
    pub history: Vec<SampleView>,
    /// Until when the node is held apart by a drill, milliseconds since 1970.
    pub isolated_until_ms: Option<u64>,
}

/// What changes while somebody looks.
pub(super) fn overview(seen: &Seen, wanted: &str) -> Markup {
    let (view, now) = (&seen.cluster, seen.repairs.now_ms);
    let verdict = verdict(view, &seen.repairs);
    html! {
        section #verdict class=(verdict.tone.class()) {
            h1 { (verdict.title) }
            @for sentence in &verdict.detail { p { (sentence) } }
            @if let Some(until) = seen.isolated_until_ms {
                p { strong { "A drill holds " (view.node.name) " apart from the others until " (clock(until, now)) "." } }
            }
            (charts::ribbon(&seen.history, verdict.tone, now))
        }
        @if !view.members.is_empty() {
            (members(view, now, wanted))
            (matrix(view, &seen.pairs, now))
        }
        (repairs(&seen.repairs))
        (charts::rates(&seen.history))
        (dashboard::forgetting(view, now))
        (node(view, now))
    }
}

fn repairs(view: &Repairs) -> Markup {
    let (running, ended): (Vec<&RepairSession>, Vec<&RepairSession>) =
        view.repairs.iter().partition(|session| session.outcome.is_none());
    html! {
        section #repairs {
            h2 { "Repairs" }
            @for session in &running {
                div.running {
                    p { (done_about_it(session)) }
                    @if session.estimate > 0 {
                        progress aria-label="keys exchanged" max=(session.estimate)
                            value=((session.sent + session.received).min(session.estimate)) {}
                    }
                }
            }
            @if running.is_empty() {
                p.quiet { "Nothing is being repaired. " (counted(view.checks, "check", "checks")) " found equal members since the start." }
            }
            @if let Some(governor) = view.governor.as_ref().filter(|governor| governor.brake != Brake::None) {
                p { "Held to " (governor.limit_bytes_per_second.map_or_else(String::new, bytes)) " a second: " (governor.reason) "." }
            }
            @if !ended.is_empty() {
                div.scrolls {
                    table {
                        thead { tr { th { "with" } th { "when" } th { "outcome" } th.number { "keys" } th.number { "bytes" } th { "found by" } } }
                        tbody { @for session in ended.iter().take(REPAIRS_SHOWN) { (ended_repair(session, view.now_ms)) } }
                    }
                }
            }
        }
    }
}

fn ended_repair(session: &RepairSession, now: u64) -> Markup {
    let (class, outcome) = match session.outcome {
        Some(RepairOutcome::Identical) => ("same", "equal"),
        Some(RepairOutcome::More) => ("differs", "went on"),
        Some(RepairOutcome::Busy) => ("quiet", "busy"),
        Some(RepairOutcome::Aborted | RepairOutcome::Failed | RepairOutcome::Unknown) => ("away", "failed"),
        None => ("differs", "running"),
    };
    html! {
        tr {
            th scope="row" { (session.peer) }
            td { (ago(session.started_ms, now)) }
            td { span.state.(class) { (outcome) } @if let Some(why) = &session.failure { " " small { (why) } } }
            td.number { (grouped(session.sent + session.received)) }
            td.number { (bytes(session.bytes_total())) }
            td { (session.method.map_or("\u{2013}", RepairMethod::name)) }
        }
    }
}

/// The node that answers.
fn node(view: &ClusterView, now: u64) -> Markup {
    let node = &view.node;
    html! {
        section #node {
            h2 { "This node" }
            dl {
                div { dt { "keys" } dd { a href="/dashboard/keys" { (grouped(view.keys)) } } }
                div { dt { "root" } dd { code { (view.root.get(..ROOT_CHARS).unwrap_or(&view.root)) } } }
                div { dt { "up for" } dd { (span(node.uptime_ms)) } }
                div { dt { "version" } dd { (node.version) } }
                @if let Some(age) = view.scrub.as_ref().and_then(|scrub| scrub.oldest_unverified_age_ms) {
                    div { dt { "disk read again within" } dd { (span(age)) } }
                }
                @if view.quarantine_bytes > 0 {
                    div { dt { "in quarantine" } dd { (bytes(view.quarantine_bytes)) ": " code { "mangrove quarantine" } } }
                }
            }
            @if view.disk_nearly_full {
                p.note.away { "Its disk is nearly full: it refuses values, and takes deletes and repair alone." }
            }
            @if let Some(damage) = &view.damage {
                p.note.(if damage.healed { "differs" } else { "away" }) {
                    "Records were lost" @if let Some(at) = damage.found_at { ", " (ago(at.0, now)) } ": " (damage.what) ". "
                    @if damage.healed { "They were fetched again from the other members." }
                    @else { "They are being fetched again from the other members." }
                }
            }
        }
    }
}
