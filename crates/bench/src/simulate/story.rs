//! `mangrove simulate --story`: prints a tutorial (a *story*) that shows round by round how a write spreads.

use std::fmt::Write;

use clap::ValueEnum;
use sim::experiments::story::{Delivery, FILE_BYTES, Round, SERVERS, Story, run_story};

use crate::error::CliError;
use crate::output::{self, Colour, Screen};

/// The available stories.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum StoryKind {
    /// One file spreads from server 1 to a cluster of four servers
    FourServers,
}

const LINE_WIDTH: usize = 110;

pub(super) fn print_story(kind: StoryKind, seed: u64) -> Result<(), CliError> {
    let StoryKind::FourServers = kind;
    let story = run_story(seed).map_err(|violation| CliError::Failed(violation.to_string()))?;
    output::print(format_story(Screen::stdout(), &story))
}

fn format_story(screen: Screen, story: &Story) -> String {
    let round_ms = story.round_duration.as_millis();
    let intro = format!(
        "Four servers store the same files. A client writes a new file of {FILE_BYTES} bytes to server 1. There is no leader. In each \
         round of {round_ms} ms, every server that is still spreading the file sends it to one more peer."
    );
    let mut text = screen.wrap(&intro, LINE_WIDTH) + "\n\n";
    text += &draw_diagram(screen, &[1], &[]);
    text += "server 1 has stored the file on disk and acknowledged the write.\n";
    for round in &story.rounds {
        let _ = write!(text, "\n{}\n\n", screen.paint(Colour::Bold, &format!("Round {}", round.number)));
        text += &draw_diagram(screen, &round.holders, &round.deliveries);
        text += &screen.wrap(&describe_round(round), LINE_WIDTH);
        text.push('\n');
    }
    text += &format_conclusion(screen, story);
    text
}

fn describe_round(round: &Round) -> String {
    let mut text = String::new();
    for Delivery { from, to, is_new } in &round.deliveries {
        let effect = if *is_new {
            "which stores it and will pass it on"
        } else {
            "which replies that it already has it"
        };
        let _ = writeln!(text, "server {from} sends the file to server {to}, {effect}.");
    }
    let holder_count = round.holders.len();
    let _ = if holder_count == usize::from(SERVERS) {
        writeln!(text, "All four have it.")
    } else {
        writeln!(text, "{holder_count} of {SERVERS} have it.")
    };
    text
}

fn format_conclusion(screen: Screen, story: &Story) -> String {
    let short_root =
        |root: &[u8; 16]| root.iter().take(4).map(|byte| format!("{byte:02x}")).collect::<String>();
    let roots: Vec<String> = story.roots.iter().map(short_root).collect();
    let conclusion = format!(
        "The gossip has now stopped. A server stops once it has reached all peers, or two peers that already had the file. If a \
         message had been lost, a server might still lack the file, so the servers also compare their data. Each keeps a Merkle \
         tree of its files, and equal roots mean equal data. {:.1} s after the write, every pair has compared roots:",
        story.time_until_verified.as_secs_f64()
    );
    let mut text = format!("\n{}\n\n", screen.wrap(&conclusion, LINE_WIDTH));
    for (index, root) in roots.iter().enumerate() {
        let _ = writeln!(text, "  server {}  root {root}...", index + 1);
    }
    let roots_equal = roots.windows(2).all(|pair| pair.first() == pair.last());
    text += if roots_equal { "\nAll four roots match.\n" } else { "\nThe roots differ.\n" };
    text
}

/// The (column, row) position of each server in the diagram.
const SERVER_POSITIONS: [(usize, usize); 4] = [(2, 0), (12, 0), (2, 4), (12, 4)];

/// Draws the servers, with an arrow for each delivery. Highlights the `holders`, which are the servers that
/// have the file.
fn draw_diagram(screen: Screen, holders: &[u16], deliveries: &[Delivery]) -> String {
    let mut canvas = [[' '; 15]; 5];
    for delivery in deliveries {
        let position_of = |server: u16| SERVER_POSITIONS.get(usize::from(server).saturating_sub(1)).copied();
        if let (Some(from), Some(to)) = (position_of(delivery.from), position_of(delivery.to)) {
            draw_arrow(&mut canvas, from, to);
        }
    }
    for (index, (column, row)) in SERVER_POSITIONS.iter().enumerate() {
        let has_file = holders.contains(&(index as u16 + 1));
        let server_digit = char::from_digit(index as u32 + 1, 10).unwrap_or('?');
        set_cell(&mut canvas, *column, *row, if has_file { '●' } else { '○' });
        // Put the server's number on the outer side of its circle. Column 7 is the centre.
        set_cell(&mut canvas, if *column < 7 { column - 2 } else { column + 2 }, *row, server_digit);
    }
    let mut text = String::new();
    for row in &canvas {
        let line: String = row.iter().collect();
        let line = line.trim_end().replace('●', &screen.paint(Colour::Green, "●"));
        let _ = writeln!(text, "{}", format!("    {line}").trim_end());
    }
    text.push('\n');
    text
}

fn set_cell(canvas: &mut [[char; 15]; 5], column: usize, row: usize, symbol: char) {
    if let Some(cell) = canvas.get_mut(row).and_then(|row| row.get_mut(column)) {
        *cell = match (*cell, symbol) {
            ('╲', '╱') | ('╱', '╲') => '╳',
            (_, symbol) => symbol,
        };
    }
}

/// Draws an arrow from the sender to the receiver. Positions are (column, row) pairs. Arrows use the space
/// between the servers: columns 4 to 10, and rows 1 to 3.
fn draw_arrow(canvas: &mut [[char; 15]; 5], from: (usize, usize), to: (usize, usize)) {
    if from.1 == to.1 {
        (4..=10).for_each(|column| set_cell(canvas, column, from.1, '─'));
        let (column, arrowhead) = if to.0 > from.0 { (10, '▶') } else { (4, '◀') };
        return set_cell(canvas, column, from.1, arrowhead);
    }
    let (arrowhead_row, arrowhead) = if to.1 > from.1 { (3, '▼') } else { (1, '▲') };
    if from.0 == to.0 {
        (1..=3).for_each(|row| set_cell(canvas, from.0, row, '│'));
        return set_cell(canvas, from.0, arrowhead_row, arrowhead);
    }
    // The main diagonal runs from the upper left to the lower right.
    let is_main_diagonal = (from.0 < to.0) == (from.1 < to.1);
    let column_at = |row: usize| if is_main_diagonal { 1 + row * 3 } else { 13 - row * 3 };
    (1..=3).for_each(|row| set_cell(canvas, column_at(row), row, if is_main_diagonal { '╲' } else { '╱' }));
    set_cell(canvas, column_at(arrowhead_row), arrowhead_row, arrowhead);
}
