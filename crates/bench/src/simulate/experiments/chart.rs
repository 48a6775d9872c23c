//! Draws the results of the experiments on how a write spreads. The chart has three panels with independent
//! axes.
//!
//! One experiment simulates *full nodes*, which run the whole protocol. The others simulate only rumors,
//! which are new writes pushed by gossip.

use sim::experiments::demers::{EpidemicStats, TABLE_1987};

use super::report::central_broadcast_messages;
use super::{ClusterSizeResult, ExperimentResults};
use crate::simulate::chart::{Panel, Series, render_panels};

pub(super) fn render_svg(results: &ExperimentResults) -> String {
    render_panels("How a write spreads over many nodes", &build_panels(results))
}

fn build_panels(results: &ExperimentResults) -> [Panel; 3] {
    let by_size = |class, name, y_value: &dyn Fn(&ClusterSizeResult) -> Option<f64>| {
        let points = results.size_results.iter().filter_map(|size| Some((size.nodes as f64, y_value(size)?)));
        Series::new(class, name, points.collect())
    };
    let millis = |duration: std::time::Duration| Some(duration.as_secs_f64() * 1_000.0);
    let times = vec![
        by_size("ours", "full nodes, slowest write", &|size| {
            millis(size.full_node_report.as_ref()?.max_convergence)
        }),
        by_size("rumor", "rumors only, last node reached", &|size| millis(size.rumor_report.max_latency)),
        by_size("other", "rumors only, mean", &|size| millis(size.rumor_report.mean_latency)),
    ];
    let messages = vec![
        by_size("other", "a central broadcaster", &|size| {
            Some(central_broadcast_messages(results, size.nodes) as f64)
        }),
        by_size("rumor", "rumors and acks", &|size| Some(size.rumor_report.max_messages_sent as f64)),
    ];
    // The residue is the fraction of nodes that a rumor never reaches. A node stops spreading a rumor after
    // contacting `k` nodes that already have it.
    let residues = |rows: &[EpidemicStats]| rows.iter().map(|row| (f64::from(row.k), row.residue)).collect();
    let size_panel =
        |title, y_unit, series| Panel { title, x_label: "nodes", is_log_x: true, y_unit, series };
    [
        size_panel("Time for a write to reach all nodes", " ms", times),
        size_panel("Messages sent by the busiest node", "", messages),
        Panel {
            // The labels follow Demers et al., who call nodes "sites" and the threshold `k` a "counter".
            title: "Not reached by the rumor, 1,000 sites",
            x_label: "counter k",
            is_log_x: false,
            y_unit: "",
            series: vec![
                Series::new("other", "Demers et al., 1987, table 1", residues(&TABLE_1987)),
                // Unlike in the paper, each rumor carries a list of the nodes that already have it.
                Series::new("rumor", "Mangrove (with informed-node lists)", residues(&results.demers_rows)),
            ],
        },
    ]
}
