//! Compares the production rumor protocol with Table 1 of Demers et al. (1987), using that paper's
//! synchronous model and terms. A *site* is a node. It is *infected* once it has the rumor, and *infective*
//! while it still spreads the rumor. In each round, every infective site pushes the rumor to another site and
//! learns immediately whether that site already had it.

use std::collections::BTreeSet;
use std::time::Duration;

use gossip::rumor::{RESEND_INTERVAL, RumorSpreader};
use model::NodeId;
use rand::rngs::StdRng;

use crate::client::key;
use crate::world::RngSource;

/// One row of the table, for an epidemic with the parameter `k`.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct EpidemicStats {
    /// A site stops spreading the rumor after this many pushes to sites that already had the rumor.
    pub k: u8,
    /// The fraction of sites that the rumor never reached (s in the paper).
    pub residue: f64,
    /// The number of rumors sent per site (m in the paper).
    pub traffic: f64,
    /// The mean number of rounds until a site is infected, over the sites that the rumor reached.
    pub t_ave: f64,
    /// The number of rounds until the last of those sites is infected.
    pub t_last: f64,
}

/// The number of sites that the paper simulates.
pub const SITES: usize = 1_000;

/// Table 1 of A. Demers, D. Greene, C. Hauser, W. Irish, J. Larson, S. Shenker, H. Sturgis, D. Swinehart, D.
/// Terry: "Epidemic Algorithms for Replicated Database Maintenance", PODC 1987. The table describes 1,000
/// sites that use the paper's variant "push with feedback and counters".
pub const TABLE_1987: [EpidemicStats; 5] = [
    EpidemicStats { k: 1, residue: 0.18, traffic: 1.7, t_ave: 11.0, t_last: 16.8 },
    EpidemicStats { k: 2, residue: 0.037, traffic: 3.3, t_ave: 12.1, t_last: 16.9 },
    EpidemicStats { k: 3, residue: 0.011, traffic: 4.5, t_ave: 12.5, t_last: 17.4 },
    EpidemicStats { k: 4, residue: 0.0036, traffic: 5.6, t_ave: 12.7, t_last: 17.5 },
    EpidemicStats { k: 5, residue: 0.0012, traffic: 6.7, t_ave: 12.8, t_last: 17.7 },
];

/// Runs `runs` epidemics with the production rumor protocol under the paper's conditions, and returns the
/// averages.
pub fn measure_epidemics(k: u8, fanout: usize, runs: u32, seed: u64) -> EpidemicStats {
    let mut sum = EpidemicStats { k, residue: 0.0, traffic: 0.0, t_ave: 0.0, t_last: 0.0 };
    for run in 0..runs {
        let mut rng = RngSource::new(seed).derive("demers", [u64::from(k), u64::from(run)]);
        let stats = run_epidemic(k, fanout, &mut rng);
        sum.residue += stats.residue;
        sum.traffic += stats.traffic;
        sum.t_ave += stats.t_ave;
        sum.t_last += stats.t_last;
    }
    let runs = f64::from(runs.max(1));
    EpidemicStats {
        k,
        residue: sum.residue / runs,
        traffic: sum.traffic / runs,
        t_ave: sum.t_ave / runs,
        t_last: sum.t_last / runs,
    }
}

fn run_epidemic(k: u8, fanout: usize, rng: &mut StdRng) -> EpidemicStats {
    let live_nodes: Vec<NodeId> = (0..SITES as u64).map(NodeId).collect();
    let mut sites: Vec<RumorSpreader> =
        live_nodes.iter().map(|id| RumorSpreader::new(*id, fanout).with_duplicates_max(k)).collect();
    let mut infected_at: Vec<Option<u32>> = vec![None; SITES];
    let rumor_key = key(0);
    let mut infective = BTreeSet::from([0_usize]);
    if let (Some(first_site), Some(infected_round)) = (sites.first_mut(), infected_at.first_mut()) {
        first_site.enqueue(Duration::ZERO, rumor_key.clone(), []);
        *infected_round = Some(0);
    }
    let (mut round, mut rumors_sent) = (0_u32, 0_u64);
    while !infective.is_empty() {
        round += 1;
        let now = RESEND_INTERVAL * round;
        let mut pushes = Vec::new();
        for site in &infective {
            let Some(spreader) = sites.get_mut(*site) else { continue };
            pushes.extend(spreader.poll_round(now, &live_nodes, rng).into_iter().map(|push| (*site, push)));
        }
        for (from, push) in pushes {
            rumors_sent += 1;
            let to = push.to.0 as usize;
            let (Some(site), Some(infected_round)) = (sites.get_mut(to), infected_at.get_mut(to)) else {
                continue;
            };
            if infected_round.is_none() {
                *infected_round = Some(round);
                site.enqueue(now, rumor_key.clone(), push.informed);
                infective.insert(to);
            } else if let Some(sender) = sites.get_mut(from) {
                // Report that the receiver already had the key at index 0, the only key in the push.
                sender.handle_response(push.batch, &[0]);
            }
        }
        infective.retain(|site| sites.get(*site).is_some_and(|spreader| spreader.pending_count() > 0));
    }
    let infection_rounds: Vec<u32> = infected_at.iter().flatten().copied().collect();
    let infected_count = infection_rounds.len().max(1) as f64;
    EpidemicStats {
        k,
        residue: 1.0 - infection_rounds.len() as f64 / SITES as f64,
        traffic: rumors_sent as f64 / SITES as f64,
        t_ave: infection_rounds.iter().map(|round| f64::from(*round)).sum::<f64>() / infected_count,
        t_last: f64::from(infection_rounds.into_iter().max().unwrap_or(0)),
    }
}
