//! Replaces the seeds that have left the cluster with [stand-ins](StandIns).

use std::sync::Arc;
use std::time::Duration;

use api::Problem;
use command::stand_ins::{Answer, StandInFile, StandIns, refresh_pause};
use settings::Settings;
use tokio::time::{Instant, sleep};

use super::dial::Dialer;
use super::state::FollowerState;
use crate::host::disk::files::NODE_FILE;

/// A seed can also change without the membership, for example if a member returns.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);

pub(super) struct SeedRefresher {
    stand_ins: StandIns,
    file: Option<StandInFile>,
    dialer: Arc<Dialer>,
    state: Arc<FollowerState>,
}

impl SeedRefresher {
    /// Applies the saved stand-ins. Returns `None` if the follower could not verify a new address with the cluster's CA.
    pub async fn load(settings: &Settings, dialer: &Arc<Dialer>, state: &Arc<FollowerState>) -> Option<Self> {
        let initial = StandIns::new(&settings.follow).filter(|_| settings.follow_ca.is_some())?;
        let file = (!settings.memory).then(|| StandInFile::new(settings.data_dir.clone(), NODE_FILE));
        let stand_ins = match &file {
            Some(file) => file.load(initial).await,
            None => initial,
        };
        state.seeds.replace(stand_ins.endpoints());
        Some(Self { stand_ins, file, dialer: Arc::clone(dialer), state: Arc::clone(state) })
    }

    /// Refreshes after a change of the membership, and while the follower has no member.
    pub async fn run(mut self) {
        let mut recent_memberships = [None; 2];
        let mut due_at = Instant::now();
        let mut failure_count = 0_u32;
        loop {
            // Each change causes two refreshes, because the address of a new member spreads after its admission.
            let membership = self.state.serving().map(|serving| serving.progress.membership_hash);
            let lacks_member = *self.state.lacks_member.borrow();
            let is_due = recent_memberships != [membership; 2] || lacks_member || Instant::now() >= due_at;
            let has_failed = is_due && !self.refresh().await;
            if is_due {
                due_at = Instant::now() + if has_failed { Duration::ZERO } else { REFRESH_INTERVAL };
            }
            recent_memberships = [recent_memberships[1], membership];
            sleep(refresh_pause(failure_count)).await;
            failure_count = if has_failed || lacks_member { failure_count.saturating_add(1) } else { 0 };
        }
    }

    /// Returns whether a node has listed the members.
    async fn refresh(&mut self) -> bool {
        let dialer = &*self.dialer;
        let ask = |url| async move { ask(dialer, url).await.unwrap_or(Answer::Silent) };
        let Some(changes) = self.stand_ins.refresh(ask).await else { return false };
        for change in changes {
            tracing::info!("{change} as a seed");
        }
        self.state.seeds.replace(self.stand_ins.endpoints());
        if let Some(file) = &self.file
            && let Err(error) = file.save(&self.stand_ins).await
        {
            tracing::warn!(%error, "the addresses of the members cannot be saved");
        }
        true
    }
}

async fn ask(dialer: &Dialer, url: String) -> Option<Answer> {
    let (status, body) = dialer.get(format!("{url}/v1/cluster/endpoints")).await?;
    match status.is_success() {
        true => serde_json::from_slice(&body).ok().map(Answer::Members),
        false => serde_json::from_slice::<Problem>(&body).ok().map(|_| Answer::Refused),
    }
}
