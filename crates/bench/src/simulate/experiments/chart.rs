//! Draws the results of the experiments on how a write spreads. The chart has three panels with independent
//! axes.
//!
//! One experiment simulates *full nodes*, which run the whole protocol. The others simulate only rumors,
//! which are new writes pushed by gossip.

use sim::experiments::demers::TABLE_1987;

use super::report::central_broadcast_messages;
use super::{ClusterSizeResult, ExperimentResults};
use crate::simulate::chart::{Panel, Series, render_panels};

pub(super) fn render_svg(results: &ExperimentResults) -> String {
    render_panels("How a write spreads over many nodes", &build_panels(results))
}

fn build_panels(results: &ExperimentResults) -> [Panel; 3] {
    let points_by_cluster_size = |y_value: &dyn Fn(&ClusterSizeResult) -> Option<f64>| -> Vec<(f64, f64)> {
        let point = |size_result: &ClusterSizeResult| {
            Some((size_result.nodes as f64, y_value(size_result)?)).filter(|(_, y)| *y > 0.0)
        };
        results.size_results.iter().filter_map(point).collect()
    };
    let to_millis = |duration: std::time::Duration| duration.as_secs_f64() * 1_000.0;
    // The residue is the fraction of nodes that a rumor never reaches. A node stops spreading a rumor after
    // contacting `k` nodes that already have it. Skip a residue of 0, which a logarithmic axis cannot show.
    let residue_points = |rows: &[sim::experiments::demers::EpidemicStats]| -> Vec<(f64, f64)> {
        rows.iter().filter(|row| row.residue > 0.0).map(|row| (f64::from(row.k), row.residue)).collect()
    };
    [
        Panel {
            title: "Time for a write to reach all nodes",
            x_label: "nodes",
            is_log_x: true,
            y_unit: " ms",
            series: vec![
                Series {
                    class: "ours",
                    name: "full nodes, slowest write",
                    points: points_by_cluster_size(&|size_result| {
                        size_result
                            .full_node_report
                            .as_ref()
                            .map(|full_nodes| to_millis(full_nodes.max_convergence))
                    }),
                },
                Series {
                    class: "rumor",
                    name: "rumors only, last node reached",
                    points: points_by_cluster_size(&|size_result| {
                        Some(to_millis(size_result.rumor_report.max_latency))
                    }),
                },
                Series {
                    class: "other",
                    name: "rumors only, mean",
                    points: points_by_cluster_size(&|size_result| {
                        Some(to_millis(size_result.rumor_report.mean_latency))
                    }),
                },
            ],
        },
        Panel {
            title: "Messages sent by the busiest node",
            x_label: "nodes",
            is_log_x: true,
            y_unit: "",
            series: vec![
                Series {
                    class: "other",
                    name: "a central broadcaster",
                    points: points_by_cluster_size(&|size_result| {
                        Some(central_broadcast_messages(results, size_result.nodes) as f64)
                    }),
                },
                Series {
                    class: "rumor",
                    name: "rumors and acks",
                    points: points_by_cluster_size(&|size_result| {
                        Some(size_result.rumor_report.max_messages_sent as f64)
                    }),
                },
            ],
        },
        Panel {
            // The labels follow Demers et al., who call nodes "sites" and the threshold `k` a "counter".
            title: "Not reached by the rumor, 1,000 sites",
            x_label: "counter k",
            is_log_x: false,
            y_unit: "",
            series: vec![
                Series {
                    class: "other",
                    name: "Demers et al., 1987, table 1",
                    points: residue_points(&TABLE_1987),
                },
                Series {
                    class: "rumor",
                    // Unlike in the paper, each rumor carries a list of the nodes that already have it.
                    name: "Mangrove (with informed-node lists)",
                    points: residue_points(&results.demers_rows),
                },
            ],
        },
    ]
}
