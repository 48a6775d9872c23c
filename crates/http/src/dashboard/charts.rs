//! The last hour as pictures: a ribbon of how things stood, and two rates.

use std::fmt::Write;

use maud::{Markup, PreEscaped, html};

use crate::view::{SAMPLED_EVERY, SAMPLES_MAX, SampleView};

use super::format::{bytes, grouped, span};
use super::verdict::{Tone, tone};

/// A sample is one unit wide.
const WIDTH: u64 = SAMPLES_MAX as u64;
const HEIGHT: u64 = 60;

/// How things stood in each part of the last hour, and how they stand now, at the right.
pub(super) fn ribbon(history: &[SampleView], tone_now: Tone, now: u64) -> Markup {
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
pub(super) fn rates(history: &[SampleView]) -> Markup {
    let requests = |sample: &SampleView| sample.requests_per_second;
    let repair = |sample: &SampleView| sample.repair_bytes_per_second;
    html! {
        section #rates {
            h2 { "The last hour" }
            div.charts {
                (chart(history, "Clients' reads and writes here", &requests, &|rate| format!("{} a second", grouped(rate))))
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
mod tests {
    use super::*;

    const NOW: u64 = 1_700_003_600_000;

    fn sample(ago: u64, away: usize) -> SampleView {
        SampleView { at_ms: NOW - ago * 10_000, members: 3, away, ..SampleView::default() }
    }

    #[test]
    fn a_ribbon_joins_what_is_alike_and_says_how_much_was_trouble() {
        let history: Vec<SampleView> =
            (0..400).rev().map(|ago| sample(ago, usize::from((60..90).contains(&ago)))).collect();
        let said = |history: &[SampleView], now| ribbon(history, now, NOW).into_string();
        let markup = said(&history, Tone::Same);
        assert_eq!(markup.matches("<rect").count(), 4, "{markup}");
        assert!(markup.contains("Trouble for 5 min of the last hour."), "{markup}");
        assert!(said(&history[394..], Tone::Same).contains("No trouble in the last 1 min."));
        assert!(said(&history[394..], Tone::Away).contains("Trouble for 10 s of the last 1 min."));
        assert!(said(&[], Tone::Same).contains("No trouble in the last 10 s."));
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
}
