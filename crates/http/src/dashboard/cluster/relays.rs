//! Draws the tree of relays as an outline of bounded length. Leaves are only counted, and the branches with problems
//! are opened first. All names come from followers, and are untrusted.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap};

use api::{FollowerState, RosterEntry};
use maud::{Html, html};

use crate::dashboard::format::{format_count, percent_encode, pluralize, shorten};

const WIDTH: usize = 360;
const ROW_HEIGHT: usize = 22;
const INDENT: usize = 12;
const INDENTS_MAX: usize = 5;
const BAR_X: usize = 176;
const BAR_WIDTH: usize = 84;
/// The number of members and relays that get a row.
const SHOWN_MAX: usize = 14;

/// A member or a relay.
struct Branch<'a> {
    name: &'a str,
    /// Whether a relay itself has a problem.
    has_problem: bool,
    parent: Option<usize>,
    depth: usize,
    /// The followers below it, and those among them that have a problem.
    follower_count: u64,
    problem_count: u64,
}

enum Row {
    Shown(usize),
    /// The children of `parent` that have no row.
    Folded {
        parent: Option<usize>,
        depth: usize,
        branch_count: u64,
        follower_count: u64,
        problem_count: u64,
    },
}

fn has_problem(follower: &RosterEntry) -> bool {
    follower.state != FollowerState::Connected || !follower.warnings.is_empty()
}

/// Draws the followers below `upstream`, or below all members if that is empty.
pub(super) fn render(members: &[&str], followers: &[RosterEntry], upstream: &str) -> Html {
    let followers: Vec<&RosterEntry> =
        followers.iter().filter(|follower| follower.state != FollowerState::Stopped).collect();
    if followers.is_empty() {
        return html! {};
    }
    let branches = build_branches(
        if upstream.is_empty() { members } else { std::slice::from_ref(&upstream) },
        &followers,
    );
    let total: u64 =
        branches.iter().filter(|branch| branch.parent.is_none()).map(|branch| branch.follower_count).sum();
    let detached_count = if upstream.is_empty() { followers.len() as u64 - total } else { 0 };
    // The roster has only the name of a follower's upstream.
    let ambiguous_relay =
        followers.iter().find(|follower| follower.relay && members.contains(&follower.name.as_str()));
    let mut rows = Vec::new();
    add_rows(&branches, &choose_shown(&branches), None, &mut rows);
    html! {
        div #relays {
            h2 {
                (pluralize(total + detached_count, "follower", "followers"))
                @if !upstream.is_empty() { " below " bdi { (upstream) } " (" a href="/dashboard/cluster" { "all" } ")" }
            }
            @if !rows.is_empty() {
                figure {
                    svg.drawing viewBox={ "0 0 " (WIDTH) " " ((rows.len() + 1) * ROW_HEIGHT) } role="group" aria-label="the tree of relays" {
                        text.label.end x=(WIDTH - 52) y=(ROW_HEIGHT / 2) { "followers" }
                        text.label.end x=(WIDTH - 2) y=(ROW_HEIGHT / 2) { "faulty" }
                        @for (number, row) in rows.iter().enumerate() { (render_row(&branches, &rows, number, row, total)) }
                    }
                    figcaption { "Each row counts the followers below a member or a relay. The faulty ones, which ! marks, have a warning or are not connected. Select a name to go down." }
                }
            }
            @if let Some(relay) = ambiguous_relay {
                p.note.differs { "A relay and a member are both named " bdi { (relay.name) } ", so the relay's followers are drawn below the member. Give the relay another name." }
            }
            @if detached_count > 0 {
                p.note.differs { a href="/dashboard/followers" { (pluralize(detached_count, "follower has", "followers have")) " no way to a member." } }
            }
        }
    }
}

/// Counts the connected followers that the drawing lacks, because the roster does not name them.
pub(super) fn render_unnamed(count: u64) -> Html {
    html! {
        @if count > 0 {
            p.quiet { (pluralize(count, "follower is", "followers are")) " not drawn. A follower that has just moved is unnamed." }
        }
    }
}

/// Returns the roots and the relays below them. A parent precedes its children.
fn build_branches<'a>(roots: &[&'a str], followers: &[&'a RosterEntry]) -> Vec<Branch<'a>> {
    let mut children: BTreeMap<&str, Vec<&RosterEntry>> = BTreeMap::new();
    for follower in followers {
        if let Some(upstream) = &follower.upstream {
            children.entry(upstream).or_default().push(follower);
        }
    }
    let mut branches: Vec<Branch<'_>> = roots
        .iter()
        .map(|name| Branch {
            name,
            has_problem: false,
            parent: None,
            depth: 0,
            follower_count: 0,
            problem_count: 0,
        })
        .collect();
    let mut index = 0;
    while let Some(branch) = branches.get_mut(index) {
        // Each list is used once, so outdated reports cannot form a cycle.
        let own_children = children.remove(branch.name).unwrap_or_default();
        branch.follower_count = own_children.len() as u64;
        branch.problem_count = own_children.iter().filter(|child| has_problem(child)).count() as u64;
        let depth = branch.depth + 1;
        branches.extend(own_children.into_iter().filter(|child| child.relay).map(|relay| Branch {
            name: &relay.name,
            has_problem: has_problem(relay),
            parent: Some(index),
            depth,
            follower_count: 0,
            problem_count: 0,
        }));
        index += 1;
    }
    for index in (0..branches.len()).rev() {
        if let Some(&Branch { parent: Some(parent), follower_count, problem_count, .. }) = branches.get(index)
            && let Some(parent) = branches.get_mut(parent)
        {
            parent.follower_count += follower_count;
            parent.problem_count += problem_count;
        }
    }
    branches
}

fn children_of<'a>(
    branches: &'a [Branch<'a>],
    parent: Option<usize>,
) -> impl Iterator<Item = (usize, &'a Branch<'a>)> {
    // A member without followers is not part of the tree.
    branches
        .iter()
        .enumerate()
        .filter(move |(_, branch)| branch.parent == parent && (parent.is_some() || branch.follower_count > 0))
}

/// Opens the branches with problems first, and otherwise the largest ones.
fn choose_shown(branches: &[Branch<'_>]) -> BTreeSet<usize> {
    let mut shown = BTreeSet::new();
    let mut candidates = BinaryHeap::new();
    let mut opened = None;
    while shown.len() < SHOWN_MAX {
        candidates.extend(children_of(branches, opened).map(|(index, branch)| {
            (
                branch.problem_count + u64::from(branch.has_problem),
                branch.follower_count,
                std::cmp::Reverse(index),
            )
        }));
        let Some((_, _, std::cmp::Reverse(index))) = candidates.pop() else { break };
        shown.insert(index);
        opened = Some(index);
    }
    shown
}

fn add_rows(branches: &[Branch<'_>], shown: &BTreeSet<usize>, parent: Option<usize>, rows: &mut Vec<Row>) {
    let mut hidden = Vec::new();
    for (index, branch) in children_of(branches, parent) {
        if shown.contains(&index) {
            rows.push(Row::Shown(index));
            add_rows(branches, shown, Some(index), rows);
        } else {
            hidden.push(branch);
        }
    }
    rows.extend(hidden.first().map(|first| Row::Folded {
        parent,
        depth: first.depth,
        branch_count: hidden.len() as u64,
        follower_count: hidden.iter().map(|branch| branch.follower_count).sum(),
        problem_count: hidden.iter().map(|branch| branch.problem_count + u64::from(branch.has_problem)).sum(),
    }));
}

/// What a row shows.
struct Line {
    label: String,
    title: String,
    url: String,
    parent: Option<usize>,
    depth: usize,
    follower_count: u64,
    problem_count: u64,
}

fn to_line(branches: &[Branch<'_>], row: &Row) -> Option<Line> {
    Some(match *row {
        Row::Shown(index) => {
            let &Branch { name, has_problem, parent, depth, follower_count, problem_count } =
                branches.get(index)?;
            let mark = if has_problem { "! " } else { "" };
            let label = format!("{mark}{}", shorten(name, 24 - 2 * depth.min(INDENTS_MAX) - mark.len()));
            let url = format!("/dashboard/cluster?upstream={}", percent_encode(name));
            Line { label, title: name.to_owned(), url, parent, depth, follower_count, problem_count }
        }
        Row::Folded { parent, depth, branch_count, follower_count, problem_count } => {
            let parent_name = parent.and_then(|parent| branches.get(parent)).map(|parent| parent.name);
            let label = match parent_name {
                Some(_) => pluralize(branch_count, "more relay", "more relays"),
                None => pluralize(branch_count, "more member", "more members"),
            };
            let url =
                format!("/dashboard/followers?upstream={}", percent_encode(parent_name.unwrap_or_default()));
            Line { title: label.clone(), label, url, parent, depth, follower_count, problem_count }
        }
    })
}

fn render_row(branches: &[Branch<'_>], rows: &[Row], number: usize, row: &Row, total: u64) -> Html {
    let Some(line) = to_line(branches, row) else { return html! {} };
    let x = 4 + INDENT * line.depth.min(INDENTS_MAX);
    // The headings take the first row.
    let y = (number + 1) * ROW_HEIGHT + ROW_HEIGHT / 2;
    let parent_row =
        rows.iter().position(|row| matches!(row, Row::Shown(index) if Some(*index) == line.parent));
    html! {
        @if let Some(parent_row) = parent_row {
            path.edge d={ "M" (x - INDENT + 3) " " ((parent_row + 2) * ROW_HEIGHT - 2) "V" (y) "h" (INDENT - 6) } {}
        }
        a.branch.folded[matches!(row, Row::Folded { .. })] href=(line.url) {
            title { (line.title) }
            text x=(x) y=(y) { (line.label) }
        }
        rect.bar.same x=(BAR_X) y=(y - 4) width=(bar_width(line.follower_count, total)) height="8" rx="2" {}
        text.end x=(WIDTH - 52) y=(y) { (format_count(line.follower_count)) }
        @if line.problem_count > 0 {
            rect.bar.differs x=(BAR_X) y=(y - 4) width=(bar_width(line.problem_count, total)) height="8" rx="2" {}
            text.end.problem x=(WIDTH - 2) y=(y) { "! " (format_count(line.problem_count)) }
        }
    }
}

fn bar_width(count: u64, total: u64) -> u64 {
    if count == 0 { 0 } else { (count * BAR_WIDTH as u64 / total.max(1)).max(2) }
}
