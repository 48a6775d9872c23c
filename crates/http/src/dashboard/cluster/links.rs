//! Draws the members by zone, and marks their broken links.
//!
//! A member knows only its own links. A small cluster is a *ring* with all links, from the views of all members that
//! respond. A larger one is a *grid* with this node's broken links.

use std::collections::{BTreeMap, BTreeSet};
use std::f64::consts::TAU;

use api::{ClusterView, Liveness, MemberView};
use maud::{Html, html};
use model::NodeId;
use service::UnixMillis;

use crate::dashboard::format::{format_count, pluralize, shorten};

pub(super) const RING_MEMBERS_MAX: usize = 10;
const WIDTH: usize = 360;
const RING_HEIGHT: usize = 330;
const RING_RADIUS: f64 = 116.0;
const MEMBER_WIDTH: f64 = 68.0;
const MEMBER_HEIGHT: f64 = 24.0;
const GRID_COLUMNS: usize = 16;
const GRID_STEP: usize = 22;
const LISTED_PROBLEMS_MAX: usize = 8;

type Member = MemberView<UnixMillis>;
/// The members of each zone.
type Zones<'a> = BTreeMap<Option<&'a str>, Vec<&'a Member>>;

#[derive(Clone, Copy)]
struct Point {
    x: f64,
    y: f64,
}

/// What the members have reported about their links.
#[derive(Default)]
struct Links {
    /// The members that would have reported each of their broken links.
    reporters: BTreeSet<NodeId>,
    /// The first member of each pair does not reach the second.
    broken: BTreeSet<(NodeId, NodeId)>,
}

impl Links {
    fn add<Time>(&mut self, view: &ClusterView<Time>, own_version: &str) {
        // The view of another version may omit `link_broken`.
        if view.node.version == own_version {
            self.reporters.insert(view.node.id);
        }
        let unreached =
            view.members.iter().filter(|member| member.link_broken || member.liveness == Liveness::Down);
        self.broken.extend(unreached.map(|member| (view.node.id, member.id)));
    }

    fn is_broken(&self, first: &Member, second: &Member) -> bool {
        self.broken.contains(&(first.id, second.id)) || self.broken.contains(&(second.id, first.id))
    }

    fn is_known(&self, first: &Member, second: &Member) -> bool {
        self.reporters.contains(&first.id) || self.reporters.contains(&second.id)
    }
}

pub(super) fn render(view: &ClusterView<UnixMillis>, peer_views: &[ClusterView]) -> Html {
    let mut links = Links::default();
    links.add(view, &view.node.version);
    peer_views.iter().for_each(|peer_view| links.add(peer_view, &view.node.version));
    let mut zones = Zones::new();
    for member in &view.members {
        zones.entry(member.zone.as_deref()).or_default().push(member);
    }
    let is_ring = view.members.len() <= RING_MEMBERS_MAX;
    let problems = describe_problems(&view.members, &links);
    html! {
        div #links {
            h2 { (pluralize(view.members.len() as u64, "member", "members")) }
            figure {
                @if is_ring { (render_ring(&zones, &links)) } @else { (render_grid(&zones, &links, view.node.id)) }
                figcaption {
                    "\u{d7} marks a broken link, or a member that " (view.node.name) " finds unreachable. ! marks one that is suspect or catching up. "
                    @if is_ring { "A dotted link is unknown, because its members run another version, or have not answered " (view.node.name) ". With access tokens, it asks them only over HTTPS." }
                    @else { "Only the broken links of " (view.node.name) " are drawn." }
                }
            }
            @if problems.is_empty() { p.quiet { "No link is known to be broken." } }
            ul {
                @for problem in problems.iter().take(LISTED_PROBLEMS_MAX) { li { (problem) } }
                @if problems.len() > LISTED_PROBLEMS_MAX { li { "and " (format_count((problems.len() - LISTED_PROBLEMS_MAX) as u64)) " more" } }
            }
        }
    }
}

/// Returns a sentence for each broken link.
fn describe_problems(members: &[Member], links: &Links) -> Vec<String> {
    let names: BTreeMap<NodeId, &str> =
        members.iter().map(|member| (member.id, member.name.as_str())).collect();
    let mut problems = Vec::new();
    for (from, to) in &links.broken {
        let (Some(from_name), Some(to_name)) = (names.get(from), names.get(to)) else { continue };
        if !links.broken.contains(&(*to, *from)) {
            problems.push(format!("{from_name} does not reach {to_name}."));
        } else if from_name < to_name {
            problems.push(format!("{from_name} and {to_name} do not reach each other."));
        }
    }
    problems.sort();
    problems
}

/// Returns a member's CSS class, its mark and its state in words.
fn state_of(member: &Member) -> (&'static str, &'static str, &'static str) {
    match member.liveness {
        Liveness::Alive if member.catching_up => ("differs", "!", "catching up"),
        Liveness::Alive => ("same", "", "alive"),
        Liveness::Suspect => ("differs", "!", "suspect"),
        Liveness::Down | Liveness::Left | Liveness::Unknown => ("away", "\u{d7}", "unreachable"),
    }
}

fn zone_label(zone: Option<&str>) -> String {
    zone.map_or_else(|| "no zone".to_owned(), |zone| shorten(zone, 16))
}

/// Returns the point at `position` on a ring of `count` members. Position 0 is at the top.
fn on_ring(position: f64, count: usize, radius: f64) -> Point {
    let radius = if count == 1 { 0.0 } else { radius };
    let (sin, cos) = (TAU * position / count as f64).sin_cos();
    Point {
        x: ((WIDTH / 2) as f64 + radius * sin).round(),
        y: ((RING_HEIGHT / 2) as f64 - radius * cos).round(),
    }
}

fn render_ring(zones: &Zones<'_>, links: &Links) -> Html {
    let count = zones.values().map(Vec::len).sum();
    let members =
        (0..).map(|position| on_ring(f64::from(position), count, RING_RADIUS)).zip(zones.values().flatten());
    let members: Vec<(Point, &&Member)> = members.collect();
    let mut next_position = 0;
    let spans = zones.iter().map(|(zone, members)| {
        next_position += members.len();
        (*zone, next_position - members.len(), next_position - 1)
    });
    html! {
        svg.drawing viewBox={ "0 0 " (WIDTH) " " (RING_HEIGHT) } role="img" aria-label="the members and their links" {
            @if zones.keys().any(Option::is_some) {
                @for (zone, first, last) in spans { (render_zone_arc(zone, first, last, count)) }
            }
            @for (index, (from, first)) in members.iter().enumerate() {
                @for (to, second) in members.iter().take(index) {
                    @if links.is_broken(first, second) { (render_broken_link(*from, *to)) }
                    @else { line.link.(if links.is_known(first, second) { "same" } else { "unknown" }) x1=(from.x) y1=(from.y) x2=(to.x) y2=(to.y) {} }
                }
            }
            @for (center, member) in &members {
                @let (class, mark, state) = state_of(member);
                g.member.(class) {
                    title { (member.name) " is " (state) }
                    rect x=(center.x - MEMBER_WIDTH / 2.0) y=(center.y - MEMBER_HEIGHT / 2.0) width=(MEMBER_WIDTH) height=(MEMBER_HEIGHT) rx="12" {}
                    text.middle x=(center.x) y=(center.y) { (mark) " " (shorten(&member.name, if mark.is_empty() { 10 } else { 8 })) }
                }
            }
        }
    }
}

/// Draws a band behind the members from position `first` to `last`, with the zone's name.
fn render_zone_arc(zone: Option<&str>, first: usize, last: usize, count: usize) -> Html {
    let margin = 0.1 * count as f64 / TAU;
    let start = on_ring(first as f64 - margin, count, RING_RADIUS);
    let end = on_ring(last as f64 + margin, count, RING_RADIUS);
    let is_long = u8::from((last - first) as f64 + 2.0 * margin > count as f64 / 2.0);
    // The name is above the zone's highest member or below its lowest, whichever is further out.
    let centers = (first..=last).map(|position| on_ring(position as f64, count, RING_RADIUS));
    let middle_y = (RING_HEIGHT / 2) as f64;
    let outermost =
        centers.max_by(|a, b| (a.y - middle_y).abs().total_cmp(&(b.y - middle_y).abs())).unwrap_or(start);
    let label_y = outermost.y + if outermost.y > middle_y { 36.0 } else { -36.0 };
    html! {
        path.zone d={ "M" (start.x) " " (start.y) "A" (RING_RADIUS) " " (RING_RADIUS) " 0 " (is_long) " 1 " (end.x) " " (end.y) } {}
        text.middle.label x=(outermost.x) y=(label_y) { (zone_label(zone)) }
    }
}

fn render_broken_link(from: Point, to: Point) -> Html {
    // The mark is off the middle, where the links between opposite members cross.
    let x = (0.58 * from.x + 0.42 * to.x).round();
    let y = (0.58 * from.y + 0.42 * to.y).round();
    html! {
        g.broken {
            line.link x1=(from.x) y1=(from.y) x2=(to.x) y2=(to.y) {}
            circle cx=(x) cy=(y) r="7" {}
            path.cross d={ "M" (x - 3.0) " " (y - 3.0) "l6 6m0-6l-6 6" } {}
        }
    }
}

fn render_grid(zones: &Zones<'_>, links: &Links, local: NodeId) -> Html {
    let mut headings = Vec::new();
    let mut cells: Vec<(Point, &Member)> = Vec::new();
    let mut row = 0;
    for (zone, members) in zones {
        headings.push((
            cell_center(row, 0).y,
            format!("{}: {}", zone_label(*zone), format_count(members.len() as u64)),
        ));
        for chunk in members.chunks(GRID_COLUMNS) {
            row += 1;
            cells
                .extend(chunk.iter().enumerate().map(|(column, member)| (cell_center(row, column), *member)));
        }
        row += 1;
    }
    let own_cell = cells.iter().find(|(_, member)| member.id == local);
    html! {
        svg.drawing viewBox={ "0 0 " (WIDTH) " " (row * GRID_STEP) } role="img" aria-label="the members, one square each" {
            @for (y, heading) in &headings { text.label x="4" y=(y) { (heading) } }
            @for (center, member) in &cells {
                @let (class, mark, state) = state_of(member);
                g.member.(class).local[member.id == local] {
                    title { (member.name) " is " (state) }
                    rect x=(center.x - 9.0) y=(center.y - 9.0) width="18" height="18" rx="4" {}
                    @if !mark.is_empty() { text.middle x=(center.x) y=(center.y) { (mark) } }
                }
            }
            // A member that is down has its own mark, and a line to each would hide the grid.
            @if let Some((from, own)) = own_cell {
                @for (to, _) in cells.iter().filter(|(_, member)| member.link_broken && links.is_broken(own, member)).take(LISTED_PROBLEMS_MAX) {
                    (render_broken_link(*from, *to))
                }
            }
        }
    }
}

fn cell_center(row: usize, column: usize) -> Point {
    Point { x: (4 + column * GRID_STEP + GRID_STEP / 2) as f64, y: (row * GRID_STEP + GRID_STEP / 2) as f64 }
}
