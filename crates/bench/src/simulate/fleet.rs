//! `mangrove simulate --followers`: measures simulated fleets of followers, and reports them as tables, JSON or
//! an SVG chart.

use std::path::Path;
use std::time::Duration;

use command::progress::Progress;
use serde_json::{Value, json};
use sim::experiments::fleet::{
    self, FOLLOWERS_MAX, FOLLOWERS_PER_RELAY, FleetReport, INITIAL_KEYS, INITIAL_SYNC, LINKS, Latencies,
    MEAN_UPTIME, MEMBERS, SLOTS, STORAGE_TIME_PER_ENTRY, VALUE_BYTES, WRITES,
};

use super::chart::{Panel, Series, render_panels};
use super::experiments::{PROGRESS_STEPS, check_plot_path, to_progress_steps, write_plot};
use super::report::commit_line;
use crate::error::CliError;
use crate::output::{self, Screen, TableCell};

/// Measures a fleet of each size, and prints the results.
pub(super) fn run(sizes: &[usize], seed: u64, plot: Option<&Path>, as_json: bool) -> Result<(), CliError> {
    if let Some(size) = sizes.iter().max().filter(|size| **size > FOLLOWERS_MAX as usize) {
        return Err(CliError::Refused(format!("{size} followers exceed the limit of {FOLLOWERS_MAX}")));
    }
    plot.map_or(Ok(()), check_plot_path)?;
    let reports = sizes.iter().map(|size| measure(*size as u32, seed)).collect::<Result<Vec<_>, _>>()?;
    if let Some(path) = plot {
        write_plot(path, &render_svg(&reports))?;
    }
    if as_json {
        return output::print_json(
            &json!({ "seed": seed, "fleets": reports.iter().map(to_json).collect::<Value>() }),
        );
    }
    output::print(format_report(Screen::stdout(), &reports))
}

fn measure(followers: u32, seed: u64) -> Result<FleetReport, CliError> {
    let progress = Progress::new(format!("{followers} followers"), PROGRESS_STEPS);
    fleet::measure(followers, seed, &mut |fraction| progress.set(to_progress_steps(fraction))).map_err(
        |violation| {
            CliError::Failed(format!(
                "{followers} followers: {violation}\n{}\nreplay: mangrove simulate --followers {followers}, \
             --fleet-seed {seed}",
                commit_line()
            ))
        },
    )
}

/// Returns the time until all followers are filled, as a multiple of one initial sync.
fn fill_ratio(report: &FleetReport) -> f64 {
    report.fill_time.div_duration_f64(INITIAL_SYNC)
}

fn to_json(report: &FleetReport) -> Value {
    let latencies = |latencies: Latencies| {
        json!({
            "p50": latencies.p50.as_secs_f64(), "p99": latencies.p99.as_secs_f64(),
            "p999": latencies.p999.as_secs_f64(), "max": latencies.max.as_secs_f64(),
        })
    };
    json!({
        "followers": report.followers,
        "online": report.online,
        "depth_max": report.depth_max,
        "latency_seconds": latencies(report.latencies),
        "copies_received": report.copies_received,
        "busiest_node_copies": report.busiest_node_copies,
        "broadcaster_latency_seconds": latencies(report.broadcaster_latencies),
        "broadcaster_copies": report.online,
        "member_failure_seconds": report.member_failure_recovery.as_secs_f64(),
        "relay_failure_seconds": report.relay_failure_recovery.as_secs_f64(),
        "fill_seconds": report.fill_time.as_secs_f64(),
        "roster": {
            "idle_bytes_per_second": report.roster.idle_bytes_per_second,
            "wait_seconds": report.roster.wait_time.as_secs_f64(),
            "dead": report.roster.dead,
            "naming_seconds": report.roster.naming_time.as_secs_f64(),
            "falsely_missing": report.roster.falsely_missing,
        },
        "initial_sync_seconds": INITIAL_SYNC.as_secs_f64(),
    })
}

fn format_seconds(duration: Duration) -> String {
    format!("{:.2} s", duration.as_secs_f64())
}

fn format_report(screen: Screen, reports: &[FleetReport]) -> String {
    let table = |header: &[&str], to_row: &dyn Fn(&FleetReport) -> Vec<String>| {
        let rows = reports.iter().map(|report| to_row(report).into_iter().map(TableCell::plain).collect());
        screen.table(header, rows.collect())
    };
    let latency_table = table(
        &[
            "followers",
            "online",
            "hops",
            "p50",
            "p99",
            "p99.9",
            "max",
            "copies received",
            "busiest node sends",
        ],
        &|report| {
            let Latencies { p50, p99, p999, max } = report.latencies;
            let counts =
                [report.followers.to_string(), report.online.to_string(), report.depth_max.to_string()];
            let copies =
                [format!("{:.2}", report.copies_received), format!("{:.1}", report.busiest_node_copies)];
            counts.into_iter().chain([p50, p99, p999, max].map(format_seconds)).chain(copies).collect()
        },
    );
    let broadcaster_table = table(&["followers", "p50", "p99", "p99.9", "max", "copies sent"], &|report| {
        let Latencies { p50, p99, p999, max } = report.broadcaster_latencies;
        let latencies = [p50, p99, p999, max].map(format_seconds);
        [report.followers.to_string()]
            .into_iter()
            .chain(latencies)
            .chain([report.online.to_string()])
            .collect()
    });
    let recovery_table =
        table(&["followers", "a member dies", "a top relay dies", "all start at once"], &|report| {
            vec![
                report.followers.to_string(),
                format_seconds(report.member_failure_recovery),
                format_seconds(report.relay_failure_recovery),
                format!("{} ({:.0} initial syncs)", format_seconds(report.fill_time), fill_ratio(report)),
            ]
        });
    let roster_header =
        ["followers", "idle traffic of a member", "followers wait", "die", "named after", "false alarms"];
    let roster_table = table(&roster_header, &|FleetReport { followers, roster, .. }| {
        vec![
            followers.to_string(),
            output::format_bytes(roster.idle_bytes_per_second) + "/s",
            format_seconds(roster.wait_time),
            roster.dead.to_string(),
            format_seconds(roster.naming_time),
            roster.falsely_missing.to_string(),
        ]
    });
    format!(
        "{}\nTime until a write is on an online follower, and copies per write\n\n{latency_table}\n\
         The same writes from a central broadcaster (a model whose only limit is its uplink)\n\n\
         {broadcaster_table}\nTime until all online followers have the data\n\n{recovery_table}\n\
         The roster, with a top relay among the followers that die\n\n{roster_table}",
        format_assumptions()
    )
}

fn format_assumptions() -> String {
    format!(
        "{MEMBERS} members. One follower in {FOLLOWERS_PER_RELAY} is a relay, and members and relays have {SLOTS} \
         slots.\nRound trips take {} to {} ms, {}% of the packets are lost, and each uplink carries {} Mbit/s.\n\
         A tenth of the followers are offline. The others stop every {} minutes, half of them silently.\n\
         Storing an entry takes {} ms, so an initial sync of {INITIAL_KEYS} keys counts as {INITIAL_SYNC:?}. Other \
         work takes no time.\n{WRITES} writes of {VALUE_BYTES} bytes are measured. Members and relays die silently.\n",
        LINKS.round_trip_min.as_millis(),
        LINKS.round_trip_max.as_millis(),
        f64::from(LINKS.loss_permille) / 10.0,
        LINKS.bytes_per_second * 8 / 1_000_000,
        MEAN_UPTIME.as_secs() / 60,
        STORAGE_TIME_PER_ENTRY.as_millis(),
    )
}

fn render_svg(reports: &[FleetReport]) -> String {
    let series = |class, name, y_value: &dyn Fn(&FleetReport) -> f64| {
        let points = reports.iter().map(|report| (f64::from(report.followers), y_value(report)));
        Series::new(class, name, points.collect())
    };
    let panel = |title, y_unit, series| Panel { title, x_label: "followers", is_log_x: true, y_unit, series };
    let panels = [
        panel(
            "Time until 99% have a write",
            " s",
            vec![
                series("other", "a central broadcaster", &|report| {
                    report.broadcaster_latencies.p99.as_secs_f64()
                }),
                series("ours", "followers and relays", &|report| report.latencies.p99.as_secs_f64()),
            ],
        ),
        panel(
            "Copies sent by the busiest node",
            "",
            vec![
                series("other", "a central broadcaster", &|report| report.online as f64),
                series("ours", "followers and relays", &|report| report.busiest_node_copies),
            ],
        ),
    ];
    render_panels("How a write reaches a fleet of followers", &panels)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_a_small_fleet_as_text_json_and_chart() {
        let reports = [measure(20, 1).unwrap()];
        assert!(format_report(Screen::stdout(), &reports).contains("initial syncs"));
        let json = to_json(&reports[0]);
        assert_eq!(json["followers"], 20);
        assert!(json["copies_received"].as_f64().is_some_and(|copies| copies >= 1.0), "{json}");
        assert_eq!(render_svg(&reports).matches("<circle").count(), 4);
    }
}
