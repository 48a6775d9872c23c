//! Prints the figures.

use std::collections::BTreeMap;

use serde_json::json;

use crate::cases::Case;
use crate::run::Figure;
use crate::servers::SystemId;

/// The number of rows in each list of the worst ones.
const WORST_ROWS: usize = 10;
const HEADINGS: [&str; 11] =
    ["unit", "size", "sled", "fjall", "peer", "", "ratio", "fjall", "growth", "fjall", "peer"];

/// The costs of one step at one size.
#[derive(Default)]
struct Costs(BTreeMap<SystemId, f64>);

impl Costs {
    fn engines(&self) -> [Option<f64>; 2] {
        SystemId::ENGINES.map(|engine| self.0.get(&engine).copied())
    }

    /// Returns the peers and their costs, with the cheapest first.
    fn peers(&self) -> Vec<(SystemId, f64)> {
        let mut peers: Vec<_> = self.0.clone().into_iter().filter(|(system, _)| system.is_peer()).collect();
        peers.sort_by(|left, right| left.1.total_cmp(&right.1));
        peers
    }

    fn cheapest_peer(&self) -> Option<f64> {
        self.peers().first().map(|(_, cost)| *cost)
    }
}

struct StepCosts {
    case: &'static str,
    step: String,
    unit: String,
    by_size: BTreeMap<usize, Costs>,
}

/// A printed row, with the numbers by which it is ranked.
struct Line {
    text: String,
    /// The *ratio* is Mangrove's cost divided by that of the cheapest peer. This is the larger one of the engines.
    ratio: f64,
    /// The *growth* is the cost divided by that at the previous size. This is the larger one of the engines, divided by
    /// that of the peer if the peer's cost grows too.
    excess_growth: f64,
}

impl StepCosts {
    fn lines(&self, label: &str) -> Vec<Line> {
        let largest = |numbers: [Option<f64>; 2]| numbers.into_iter().flatten().fold(0.0, f64::max);
        let (mut lines, mut previous) = (Vec::new(), &Costs::default());
        for (size, costs) in &self.by_size {
            let (engines, peer, peers) = (costs.engines(), costs.cheapest_peer(), costs.peers());
            let ratios = engines.map(|cost| divide(cost, peer));
            let growths = [0, 1].map(|engine| divide(engines[engine], previous.engines()[engine]));
            let peer_growth = divide(peer, previous.cheapest_peer());
            let mut cells = vec![self.unit.clone(), size.to_string()];
            cells.extend([engines[0], engines[1], peer].map(format_number));
            cells.push(peers.first().map_or(String::new(), |(peer, _)| peer.to_string()));
            cells.extend([ratios[0], ratios[1], growths[0], growths[1], peer_growth].map(format_number));
            let mut text = format_row(label, &cells);
            for (peer, cost) in peers.iter().skip(1) {
                text += &format!("  {peer} {}", format_number(Some(*cost)));
            }
            let excess_growth = largest(growths) / peer_growth.unwrap_or(1.0).max(1.0);
            lines.push(Line { text, ratio: largest(ratios), excess_growth });
            previous = costs;
        }
        lines
    }
}

fn divide(cost: Option<f64>, base: Option<f64>) -> Option<f64> {
    Some(cost? / base?).filter(|quotient| quotient.is_finite())
}

fn format_number(number: Option<f64>) -> String {
    match number {
        None => "-".to_owned(),
        Some(number @ ..10.0) => format!("{number:.2}"),
        Some(number @ ..100.0) => format!("{number:.1}"),
        Some(number) => format!("{number:.0}"),
    }
}

fn format_row(label: &str, cells: &[impl AsRef<str>]) -> String {
    let cells = cells.iter().zip([14, 8, 8, 8, 8, 5, 7, 6, 7, 6, 6]);
    cells.fold(format!("{label:48}"), |row, (cell, width)| format!("{row} {:>width$}", cell.as_ref()))
}

#[derive(Default)]
pub struct Table(Vec<StepCosts>);

impl Table {
    pub fn add(&mut self, case: &Case, size: usize, system: SystemId, figures: Vec<Figure>) {
        for Figure { step, unit, cost } in figures {
            let found = self.0.iter().position(|costs| costs.case == case.name && costs.step == step);
            let index = found.unwrap_or(self.0.len());
            if found.is_none() {
                self.0.push(StepCosts { case: case.name, step, unit, by_size: BTreeMap::new() });
            }
            self.0[index].by_size.entry(size).or_default().0.insert(system, cost);
        }
    }

    pub fn print_case(&self, case: &Case) {
        println!("\n{}", format_row(&format!("{}, by {}", case.name, case.dimension.unit), &HEADINGS));
        for costs in self.0.iter().filter(|costs| costs.case == case.name) {
            costs.lines(&format!("  {}", costs.step)).iter().for_each(|line| println!("{}", line.text));
        }
    }

    /// Returns each measured value as a line of JSON.
    pub fn to_samples(&self) -> String {
        let mut text = String::new();
        for StepCosts { case, step, unit, by_size } in &self.0 {
            for (size, costs) in by_size {
                for (system, value) in &costs.0 {
                    let system = system.to_string();
                    let sample = json!({
                        "case": case, "step": step, "unit": unit, "size": size, "system": system, "value": value,
                    });
                    text += &format!("{sample}\n");
                }
            }
        }
        text
    }

    pub fn print_worst_rows(&self) {
        self.print_worst("The largest ratios", |line| line.ratio);
        self.print_worst("The largest growth beyond the peer's", |line| line.excess_growth);
    }

    /// Prints each step at most once, at its worst size.
    fn print_worst(&self, title: &str, rank: fn(&Line) -> f64) {
        let compare = |left: &Line, right: &Line| rank(right).total_cmp(&rank(left));
        let worst_line = |costs: &StepCosts| {
            costs.lines(&format!("  {}: {}", costs.case, costs.step)).into_iter().min_by(compare)
        };
        let mut lines: Vec<Line> =
            self.0.iter().filter_map(worst_line).filter(|line| rank(line) > 1.0).collect();
        lines.sort_by(compare);
        println!("\n{}", format_row(title, &HEADINGS));
        lines.iter().take(WORST_ROWS).for_each(|line| println!("{}", line.text));
    }
}
