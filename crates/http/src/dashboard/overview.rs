//! The first page of the dashboard. Its first sentence says whether the members hold the same, since when, and what is being
//! done about it; the rest says why.

use std::collections::BTreeMap;
use std::fmt::Write;

use api::{Brake, Liveness, RepairMethod, RepairOutcome, RepairPhase, RepairSession, Repairs, WaitsWhy};
use maud::{Markup, PreEscaped, html};

use super::format::{ago, bytes, clock, counted, format_count, names, span};
use crate::view::{
    ClusterView, MemberView, Moment, PairView, SAMPLED_EVERY, SAMPLES_MAX, SampleView, WaitsFor, lasts_ms,
    may_differ,
};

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
            (ribbon(&seen.history, verdict.tone, now))
        }
        @if !view.members.is_empty() {
            (members(view, now, wanted))
            (matrix(view, &seen.pairs, now))
        }
        (repairs(&seen.repairs))
        (rates(&seen.history))
        (forgetting(view, now))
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
            td.number { (format_count(session.sent + session.received)) }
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
                div { dt { "keys" } dd { a href="/dashboard/keys" { (format_count(view.keys)) } } }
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
                p.note.away { "Its disk is nearly full: it refuses values, and accepts only deletes and repair." }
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

// The first sentences.

/// How things stand, as a colour shows it, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Tone {
    /// All hold the same, but for the last moments.
    Same,
    /// They differ, and are being made equal.
    Differs,
    /// Somebody is missing.
    Away,
}

impl Tone {
    fn class(self) -> &'static str {
        match self {
            Tone::Same => "same",
            Tone::Differs => "differs",
            Tone::Away => "away",
        }
    }
}

/// What the dashboard says first.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Verdict {
    pub tone: Tone,
    pub title: String,
    /// Sentences under it.
    pub detail: Vec<String>,
}

/// The same of a moment that is past: so many members, so many of them away, so old a difference.
fn tone(members: usize, away: usize, difference_age_ms: Option<u64>) -> Tone {
    match difference_age_ms {
        _ if away > 0 => Tone::Away,
        Some(age) if age > lasts_ms(members) => Tone::Differs,
        _ => Tone::Same,
    }
}

fn verdict(view: &ClusterView, repairs: &Repairs) -> Verdict {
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

fn is_away(member: &MemberView) -> bool {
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
    let both = if all == 2 {
        "Both members".to_owned()
    } else {
        format!("All {} members", format_count(all as u64))
    };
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

// Deletes that cannot be forgotten yet, for whom they wait, and how to end that.

/// A watermark that lies this far back is waited for; before that it is on its way.
const WAITS_MS: u64 = 120_000;

fn forgetting(view: &ClusterView, now: u64) -> Markup {
    let forgetting = &view.forgetting;
    let waiting = forgetting.waiting;
    let waits = forgetting
        .waits_for
        .as_ref()
        .filter(|_| !forgetting.is_idle() && forgetting.watermark_lag_ms.is_none_or(|lag| lag > WAITS_MS));
    html! {
        section #deletes {
            h2 { "Deletes" }
            @if waiting.tombstones == 0 && waiting.purged == 0 {
                p.quiet { "No delete waits to be forgotten." }
            } @else {
                p {
                    (counted(waiting.tombstones, "delete waits", "deletes wait")) " until every member is known to have "
                    (if waiting.tombstones == 1 { "it" } else { "them" }) " (" (bytes(waiting.tombstone_bytes)) ")"
                    @if waiting.purged > 0 {
                        "; " (counted(waiting.purged, "more leaves", "more leave")) " the disk after the grace ("
                        (bytes(waiting.purged_bytes)) ")"
                    }
                    "."
                }
            }
            @if !forgetting.on {
                p { "This node remembers deletes for ever (" code { "--forget-deletes off" } "), and so do the others." }
            } @else if let Some(waits) = waits {
                (whom(waits, now))
            }
            @if let Some(watermark) = forgetting.watermark.filter(|_| forgetting.on) {
                p.quiet { "All that was deleted up to " (ago(watermark.0, now)) " is forgotten." }
            }
        }
    }
}

fn whom(waits: &WaitsFor, now: u64) -> Markup {
    let name = &waits.name;
    html! {
        p.note.differs {
            "They wait for " strong { (name) }
            @if let Some(since) = waits.since { ", last heard of " (ago(since.0, now)) }
            ": "
            @match waits.why {
                Some(WaitsWhy::Down) => {
                    "it does not answer. If it never returns, " code { "mangrove evict " (name) } " ends that."
                }
                Some(WaitsWhy::Wire) => { "it runs a program that speaks another wire version. Run one version everywhere." }
                Some(WaitsWhy::Behind) => { "it is behind, and fetches what it lacks first." }
                Some(WaitsWhy::Silent) => { "it answers, but does not say what it holds yet." }
                Some(WaitsWhy::Started) => { "it has started, and has to meet another member first." }
                Some(WaitsWhy::Slow) => { "what it said last is old. Check its clock." }
                Some(WaitsWhy::Apart | WaitsWhy::Unknown) | None => { "it has not been proven identical to some member since." }
            }
        }
    }
}

// Who belongs, who answers, and since when each two hold the same.

/// Members that are shown at once: those in trouble first.
const SHOWN_MAX: usize = 40;
/// Up to so many members the agreement of each two is a table that can be read.
const TABLE_MAX: usize = 10;
/// Two that were proven identical within this time agree ...
const FRESH_MS: u64 = 60_000;
/// ... and for so much longer for each member there is.
const FRESH_MEMBER_MS: u64 = 10_000;
/// Pairs that are named where there is no table.
const WORST_SHOWN: usize = 8;

/// The members; where there are many, those whose names hold `wanted`.
fn members(view: &ClusterView, now: u64, wanted: &str) -> Markup {
    let mut found: Vec<&MemberView> =
        view.members.iter().filter(|member| wanted.is_empty() || member.name.contains(wanted)).collect();
    let many = view.members.len() > SHOWN_MAX;
    if many {
        found
            .sort_by_key(|member| (!is_away(member), member.liveness == Liveness::Alive, member.holds_until));
    }
    let answer = view.members.iter().filter(|member| !is_away(member)).count();
    html! {
        section #members {
            h2 { "Members" }
            @if many {
                p { (format_count(answer as u64)) " of " (format_count(view.members.len() as u64)) " answer. Those in trouble come first." }
            }
            @if many || !wanted.is_empty() {
                form role="search" {
                    label for="member" { "Find a member" }
                    input #member name="member" value=(wanted) autocomplete="off";
                    button { "Find" }
                }
            }
            @if found.is_empty() { p { "No member has a name with that in it." } }
            div.scrolls {
                table {
                    thead { tr { th { "name" } th { "state" } th { "has all that was written until" } th { "last equal to " (view.node.name) } } }
                    tbody { @for member in found.iter().take(SHOWN_MAX) { (row(member, view, now)) } }
                }
            }
            @if found.len() > SHOWN_MAX {
                p.quiet { (counted((found.len() - SHOWN_MAX) as u64, "more is", "more are")) " not shown." }
            }
        }
    }
}

/// A member that serves HTTPS says so itself.
fn link(http: &str) -> String {
    if http.contains("://") { format!("{http}/") } else { format!("http://{http}/") }
}

fn row(member: &MemberView, view: &ClusterView, now: u64) -> Markup {
    let own = member.id == view.node.id;
    let (class, state) = match member.liveness {
        Liveness::Alive if own && view.node.ready != Some(true) => ("away", "not ready"),
        Liveness::Alive => ("same", "answers"),
        Liveness::Suspect => ("differs", "silent for a moment"),
        Liveness::Down => ("away", "does not answer"),
        Liveness::Left | Liveness::Unknown => ("away", "has left"),
    };
    html! {
        tr aria-current=[own.then_some("true")] {
            th scope="row" {
                @if own { (member.name) }
                @else if let Some(http) = &member.http { a href=(link(http)) { (member.name) } }
                @else { (member.name) }
            }
            td {
                span.state.(class) { (state) }
                @if member.leaving { " " small { "leaving" } }
                @if member.repair.is_some() { " " small { "being repaired" } }
                @if let Some(refused) = &member.refused { " " small { (refused) } }
                @if member.clock_ahead_ms > 0 { " " small { "its clock is " (span(member.clock_ahead_ms)) " ahead" } }
            }
            td { @if let Some(at) = member.holds_until { (ago(at.0, now)) } @else { "not known" } }
            td {
                @if own { span.quiet { "this node" } }
                @else if let Some(at) = member.last_identical { (ago(at.0, now)) }
                @else { "never" }
            }
        }
    }
}

/// The other members, to choose one from: by its name, or where there are many by typing it.
pub(super) fn choices(view: &ClusterView, chosen: &str) -> Markup {
    let others = || view.members.iter().filter(|member| member.id != view.node.id && !is_away(member));
    html! {
        @if view.members.len() > SHOWN_MAX { input #peer name="peer" value=(chosen) autocomplete="off"; }
        @else {
            select #peer name="peer" {
                @for member in others() { option selected[member.name == chosen] { (member.name) } }
            }
        }
    }
}

/// Whether two members agree that were last proven equal then, and what to call that.
fn class(pair: [&MemberView; 2], at: Option<Moment>, members: usize, now: u64) -> &'static str {
    let fresh = FRESH_MS + FRESH_MEMBER_MS * members as u64;
    match at {
        _ if pair.into_iter().any(is_away) => "away",
        Some(at) if at.age_ms(now) <= fresh => "same",
        Some(_) => "differs",
        None => "away",
    }
}

/// Since when each two members hold the same.
fn matrix(view: &ClusterView, pairs: &[PairView], now: u64) -> Markup {
    if view.members.len() < 3 || pairs.is_empty() {
        return html! {};
    }
    html! {
        section #agreement {
            h2 { "Last proven equal, each two of them" }
            @if view.members.len() <= TABLE_MAX { (table(view, pairs, now)) } @else { (map(view, pairs, now)) }
        }
    }
}

/// By their names, of which no two members have the same.
type Agreed<'a> = BTreeMap<[&'a str; 2], Option<Moment>>;

fn agreed(pairs: &[PairView]) -> Agreed<'_> {
    let both = pairs.iter().flat_map(|pair| {
        let [one, other] = pair.names.each_ref().map(String::as_str);
        [([one, other], pair.last_identical), ([other, one], pair.last_identical)]
    });
    both.collect()
}

fn table(view: &ClusterView, pairs: &[PairView], now: u64) -> Markup {
    let agreed = agreed(pairs);
    html! {
        div.scrolls {
            table.matrix {
                thead { tr { td {} @for member in &view.members { th scope="col" { (member.name) } } } }
                tbody {
                    @for one in &view.members {
                        tr {
                            th scope="row" { (one.name) }
                            @for other in &view.members {
                                @if one.id == other.id { td.self { "\u{2013}" } }
                                @else { (cell([one, other], &agreed, now)) }
                            }
                        }
                    }
                }
            }
        }
    }
}

fn cell(pair: [&MemberView; 2], agreed: &Agreed<'_>, now: u64) -> Markup {
    let at = agreed.get(&pair.map(|member| member.name.as_str())).copied().flatten();
    html! {
        td.(class(pair, at, TABLE_MAX, now)) {
            @if let Some(at) = at { (span(at.age_ms(now))) } @else { "never" }
        }
    }
}

/// A table of dozens as a picture, and the pairs in words that have waited longest.
fn map(view: &ClusterView, pairs: &[PairView], now: u64) -> Markup {
    let (agreed, all) = (agreed(pairs), view.members.len());
    let squares = |wanted: &str| {
        let mut path = String::new();
        for (row, one) in view.members.iter().enumerate() {
            for (column, other) in view.members.iter().enumerate().take(row) {
                let at = agreed.get(&[one.name.as_str(), other.name.as_str()]).copied().flatten();
                if class([one, other], at, all, now) == wanted {
                    path.push_str(&format!("M{column} {row}h.9v.9h-.9z"));
                }
            }
        }
        path
    };
    let mut worst: Vec<&PairView> = pairs.iter().collect();
    worst.sort_by_key(|pair| pair.last_identical);
    html! {
        div.map {
            svg viewBox={ "0 1 " (all) " " (all - 1) } role="img" aria-label="each two members as a square, in the order of their names" {
                @for class in ["same", "differs", "away"] { path class=(class) d=(PreEscaped(squares(class))) {} }
            }
            div {
                p { "Each square is two members. These have waited longest:" }
                ul { @for pair in worst.iter().take(WORST_SHOWN) {
                    li { (pair.names.join(" and ")) ": " @if let Some(at) = pair.last_identical { (ago(at.0, now)) } @else { "never" } }
                } }
            }
        }
    }
}

// The last hour as pictures: a ribbon of how things stood, and two rates.

/// A sample is one unit wide.
const WIDTH: u64 = SAMPLES_MAX as u64;
const HEIGHT: u64 = 60;
/// Trouble is drawn at least this wide. On a phone one unit is less than a pixel.
const TROUBLE_WIDTH_MIN: u64 = 8;

/// How things stood in each part of the last hour, and how they stand now, at the right.
fn ribbon(history: &[SampleView], tone_now: Tone, now: u64) -> Markup {
    let every = SAMPLED_EVERY.as_millis() as u64;
    let past = history.iter().filter_map(|sample| {
        let right = WIDTH.checked_sub(now.saturating_sub(sample.at_ms) / every + 1)?;
        Some((tone(sample.members, sample.away, sample.difference_age_ms), right))
    });
    let mut parts: Vec<(Tone, u64, u64)> = Vec::new();
    for (tone, right) in past.chain([(tone_now, WIDTH)]) {
        match parts.last_mut() {
            // A sample that is late leaves no gap.
            Some((last, _, end)) if *last == tone && right <= *end + 3 => *end = right,
            _ => parts.push((tone, right.saturating_sub(1), right)),
        }
    }
    let bad: u64 = parts.iter().filter(|(tone, ..)| *tone != Tone::Same).map(|(_, from, to)| to - from).sum();
    let seen = parts.first().map_or(0, |(_, from, _)| WIDTH - from);
    let looked = if seen >= WIDTH - 1 { "hour".to_owned() } else { span(seen * every) };
    let said = match bad {
        0 => format!("No trouble in the last {looked}."),
        bad => format!("Trouble for {} of the last {looked}.", span(bad * every)),
    };
    for (_, from, to) in parts.iter_mut().filter(|(tone, ..)| *tone != Tone::Same) {
        *from = (*from).min(to.saturating_sub(TROUBLE_WIDTH_MIN));
    }
    // Where widened parts overlap, the worse one is on top.
    parts.sort_by_key(|(tone, ..)| *tone);
    html! {
        figure.ribbon {
            svg viewBox={ "0 0 " (WIDTH) " 8" } preserveAspectRatio="none" role="img" aria-label=(said) {
                rect.none width=(WIDTH) height="8" {}
                @for (tone, from, to) in &parts {
                    rect class=(tone.class()) x=(from) width=(to - from) height="8" {}
                }
            }
            figcaption { span { "an hour ago" } span { (said) } span { "now" } }
        }
    }
}

/// What clients asked and what repair moved.
fn rates(history: &[SampleView]) -> Markup {
    let requests = |sample: &SampleView| sample.requests_per_second;
    let repair = |sample: &SampleView| sample.repair_bytes_per_second;
    html! {
        section #rates {
            h2 { "The last hour" }
            div.charts {
                (chart(history, "Clients' reads and writes here", &requests, &|rate| format!("{} a second", format_count(rate))))
                (chart(history, "Sessions, both directions", &repair, &|rate| format!("{} a second", bytes(rate))))
            }
        }
    }
}

fn chart(
    history: &[SampleView],
    title: &str,
    rate: &dyn Fn(&SampleView) -> u64,
    shown: &dyn Fn(u64) -> String,
) -> Markup {
    let most = history.iter().map(rate).max().unwrap_or(0);
    let now = history.last().map_or(0, rate);
    let first = WIDTH.saturating_sub(history.len() as u64);
    let mut path = format!("M{first} {HEIGHT}");
    for (place, sample) in (first..).zip(history) {
        let height = HEIGHT - (rate(sample).saturating_mul(HEIGHT - 2) / most.max(1));
        let _ = write!(path, "L{place} {height}L{} {height}", place + 1);
    }
    let _ = write!(path, "V{HEIGHT}z");
    html! {
        figure.chart {
            figcaption { (title) ": " strong { (shown(now)) } " now, " (shown(most)) " at most" }
            svg viewBox={ "0 0 " (WIDTH) " " (HEIGHT) } preserveAspectRatio="none" aria-hidden="true" {
                path d=(PreEscaped(path)) {}
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use model::{ClusterId, NodeId};

    use super::*;
    use crate::view::{Forgetting, NodeView};

    const SAMPLED_AT: u64 = 1_700_003_600_000;

    fn sample(ago: u64, away: usize) -> SampleView {
        SampleView { at_ms: SAMPLED_AT - ago * 10_000, members: 3, away, ..SampleView::default() }
    }

    #[test]
    fn a_ribbon_joins_what_is_alike_and_says_how_much_was_trouble() {
        let history: Vec<SampleView> =
            (0..400).rev().map(|ago| sample(ago, usize::from((60..90).contains(&ago)))).collect();
        let said = |history: &[SampleView], now| ribbon(history, now, SAMPLED_AT).into_string();
        let markup = said(&history, Tone::Same);
        assert_eq!(markup.matches("<rect").count(), 4, "{markup}");
        assert!(markup.contains("Trouble for 5 min of the last hour."), "{markup}");
        assert!(said(&history[394..], Tone::Same).contains("No trouble in the last 1 min."));
        assert!(said(&history[394..], Tone::Away).contains("Trouble for 10 s of the last 1 min."));
        assert!(said(&[], Tone::Same).contains("No trouble in the last 10 s."));
    }

    #[test]
    fn short_trouble_is_drawn_wide_enough_to_see_and_on_top() {
        let history: Vec<SampleView> =
            (0..100).rev().map(|ago| sample(ago, usize::from(ago == 50))).collect();
        let markup = ribbon(&history, Tone::Away, SAMPLED_AT).into_string();
        let (_, on_top) = markup.rsplit_once(r#"class="same""#).unwrap();
        for part in [r#"class="away" x="301" width="8""#, r#"class="away" x="352" width="8""#] {
            assert!(on_top.contains(part), "{markup}");
        }
        assert!(markup.contains("Trouble for 20 s"), "{markup}");
    }

    #[test]
    fn a_chart_of_an_hour_is_small_and_within_its_frame() {
        let sample = |at: u64| SampleView { requests_per_second: at % 7_919, ..SampleView::default() };
        let markup = rates(&(0..360).map(sample).collect::<Vec<_>>()).into_string();
        assert!(markup.len() < 16_000, "{} bytes", markup.len());
        let paths: Vec<&str> = markup.split(" d=\"M").skip(1).collect();
        assert_eq!(paths.len(), 2);
        for path in paths {
            let path = path.split_once("V60z").unwrap().0;
            let heights: Vec<i64> =
                path.split('L').map(|point| point.split_once(' ').unwrap().1.parse().unwrap()).collect();
            assert_eq!(heights.len(), 721, "two for each sample, and where it begins");
            assert!(heights.iter().all(|height| (0..=60).contains(height)), "beyond the frame: {heights:?}");
        }
    }

    // What the first sentences say, and how much there is to load.

    pub(crate) const NOW: u64 = 1_700_000_000_000;

    pub(crate) fn member(id: u64, liveness: Liveness, holds_ago_ms: u64) -> MemberView {
        MemberView {
            id: NodeId(id),
            name: format!("n{id}"),
            liveness,
            leaving: false,
            joined: None,
            root: Some("aa".into()),
            last_identical: Some(Moment(NOW - holds_ago_ms)),
            holds_until: Some(Moment(NOW - holds_ago_ms)),
            clock_ahead_ms: 0,
            repair: None,
            refused: None,
            http: None,
            gossip: None,
        }
    }

    pub(crate) fn view(members: Vec<MemberView>, converged_ago_ms: u64, differs: bool) -> ClusterView {
        ClusterView {
            cluster: Some(ClusterId([7; 16])),
            node: NodeView {
                ready: Some(true),
                reason: None,
                warnings: Vec::new(),
                id: NodeId(1),
                name: "n1".into(),
                version: "0.1.0".into(),
                wire: Some([1; 2]),
                uptime_ms: 5_000,
                http: "127.0.0.1:7710".into(),
                gossip: "127.0.0.1:7711".into(),
            },
            root: "aa".into(),
            converged_at: Some(Moment(NOW - converged_ago_ms)),
            difference_age_ms: differs.then_some(converged_ago_ms),
            keys: 7,
            tombstones: 0,
            tree_bytes: 0,
            forgetting: Forgetting::default(),
            scrub: None,
            damage: None,
            quarantine_bytes: 0,
            disk_nearly_full: false,
            members,
            removed: Vec::new(),
        }
    }

    pub(crate) fn repairs(running: Option<RepairSession>) -> Repairs {
        Repairs {
            node: "n1".into(),
            node_id: NodeId(1),
            now_ms: NOW,
            repairs: running.into_iter().collect(),
            checks: 0,
            outcomes: Default::default(),
            failures: Default::default(),
            totals: Default::default(),
            governor: None,
        }
    }

    fn running() -> RepairSession {
        RepairSession {
            id: "a-1".into(),
            peer: "n3".into(),
            peer_id: NodeId(3),
            initiated: true,
            started_ms: NOW - 4_000,
            elapsed_ms: 4_000,
            elapsed_us: 4_000_000,
            phase: RepairPhase::Exchanging,
            outcome: None,
            failure: None,
            method: Some(RepairMethod::Sketch),
            reason: String::new(),
            estimate: 3_000,
            found: 2_990,
            sent: 1_200,
            received: 34,
            bytes_sent: 1 << 20,
            bytes_received: 1 << 10,
            bytes_find: 0,
            bytes_names: 0,
            bytes_ideal: 0,
            round_trips: 2,
            frames: 9,
            rate_bytes_per_second: 3 << 20,
            remaining_ms: Some(11_500),
        }
    }

    fn said(view: &ClusterView, session: Option<RepairSession>) -> String {
        let verdict = verdict(view, &repairs(session));
        format!("{:?}: {}\n{}", verdict.tone, verdict.title, verdict.detail.join("\n"))
    }

    #[test]
    fn the_first_sentence_says_whether_members_agree_and_since_when() {
        use Liveness::{Alive, Down};
        let all = |third| vec![member(1, Alive, 9_000), member(2, Alive, 9_000), third];
        let cut = vec![member(1, Alive, 9_000), member(2, Down, 60_000), member(3, Down, 61_000)];
        let mut behind = view(all(member(3, Alive, 9_000)), 9_000, false);
        (behind.node.ready, behind.node.reason) = (Some(false), Some("joined, and behind.".into()));
        let mut looking = view(Vec::new(), 0, false);
        (looking.cluster, looking.converged_at) = (None, None);
        (looking.node.ready, looking.node.reason) = (Some(false), Some("no seed answers.".into()));
        let other_root = MemberView { root: Some("bb".into()), ..member(3, Alive, 600_000) };
        let refused = MemberView { refused: Some("no common version".into()), ..member(3, Alive, 600_000) };
        let mut unproven = view(all(member(3, Alive, 9_000)), 0, true);
        unproven.converged_at = None;
        let mut cut_beside = view(all(member(3, Down, 600_000)), 600_000, true);
        cut_beside.members[1] = member(2, Alive, 500_000);
        let said_of = [
            said(&view(all(member(3, Alive, 9_000)), 9_000, false), None),
            said(&view(all(member(3, Alive, 30_000)), 30_000, true), None),
            said(&view(all(other_root), 600_000, true), Some(running())),
            // Heartbeats go on, and sessions do not: the root that was heard last is no sign of agreement.
            said(&view(all(member(3, Alive, 600_000)), 600_000, true), None),
            said(&view(all(refused), 600_000, true), None),
            said(&unproven, None),
            said(&cut_beside, None),
            said(&view(all(member(3, Down, 600_000)), 600_000, true), None),
            said(&view(cut, 61_000, false), None),
            said(&view(vec![member(1, Alive, 0)], 0, false), None),
            said(&behind, None),
            said(&looking, None),
        ];
        insta::assert_snapshot!(said_of.join("\n\n"));
    }

    /// Page weight is what a person waits for, most of all in a large cluster in trouble.
    #[test]
    fn the_page_of_a_large_cluster_is_light_and_shows_who_is_in_trouble() {
        for members in [3, 10, 50, 1_000] {
            let liveness = |id| if id == members / 2 + 1 { Liveness::Down } else { Liveness::Alive };
            let all: Vec<MemberView> = (1..=members).map(|id| member(id, liveness(id), 9_000 + id)).collect();
            let pairs = if members <= 50 {
                let pair = |one: u64, other: u64| PairView {
                    ids: [NodeId(one).to_string(), NodeId(other).to_string()],
                    names: [format!("n{one}"), format!("n{other}")],
                    last_identical: Some(Moment(NOW - one * other * 1_000)),
                };
                (1..=members).flat_map(|one| (one + 1..=members).map(move |other| pair(one, other))).collect()
            } else {
                Vec::new()
            };
            let sample = |at: u64| SampleView {
                at_ms: NOW - (360 - at) * 10_000,
                requests_per_second: at * 7_919 % 1_000,
                repair_bytes_per_second: at * 104_729 % 10_000_000,
                away: usize::from(at.is_multiple_of(2)),
                ..SampleView::default()
            };
            let history = (0..360).map(sample).collect();
            let seen = Seen {
                cluster: view(all, 90_000, true),
                pairs,
                repairs: repairs(Some(running())),
                history,
                isolated_until_ms: None,
            };
            let page = overview(&seen, "").into_string();
            assert!(page.len() < 100_000, "{members} members: {} bytes", page.len());
            assert!(page.contains("does not answer"), "{members} members");
            assert!(overview(&seen, &format!("n{members}")).into_string().contains(&format!(">n{members}<")));
        }
    }
}
