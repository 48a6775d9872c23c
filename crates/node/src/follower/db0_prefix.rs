//! Learns the prefix of the cluster's Redis database 0 from the seeds, and keeps it for a start without them.
//!
//! A member reports its setting in `/v1/cluster`, and a relay reports there what it has learned, even if it has a prefix
//! of its own.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt, stream};
use model::ClusterId;
use serde::{Deserialize, Serialize};
use service::DB0_PREFIX_SETTING;
use settings::Settings;
use storage::small_file;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::dial::Dialer;
use super::state::{FollowerState, Source};
use crate::host::disk::files::NODE_FILE;
use crate::host::ports::ClientListeners;
use crate::host::tasks;

const FILE: &str = "redis-db0-prefix";
const FILE_VERSION: u32 = 1;
const DISK_TIMEOUT: Duration = Duration::from_secs(5);
/// A follower asks after each new link. Below a relay, it needs this interval to notice that the members have changed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(300);
/// The pause after a failure doubles from the first of these to the second.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(100);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(10);
const CONCURRENT_REQUESTS_MAX: usize = 8;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ClusterPrefix {
    cluster: String,
    prefix: String,
}

/// The part of `/v1/cluster` that matters here.
#[derive(Deserialize)]
struct SeedView {
    cluster: String,
    settings: BTreeMap<String, String>,
}

/// Gives the Redis port the cluster's prefix unless it has its own, and learns that prefix if the port or a child may use it.
pub(super) fn start(
    settings: &Settings,
    dialer: &Arc<Dialer>,
    state: &Arc<FollowerState>,
    listeners: &mut ClientListeners,
    draining: &CancellationToken,
) {
    let inherits = settings.redis.is_some() && settings.redis_db0_prefix.is_none();
    if inherits {
        listeners.db0_prefix = state.cluster_db0_prefix.subscribe();
    }
    if inherits || settings.relay.is_some() {
        let data_dir = (!settings.memory).then(|| settings.data_dir.clone());
        let learner = learn(data_dir, Arc::clone(dialer), Arc::clone(state));
        tasks::spawn(draining.clone().run_until_cancelled_owned(learner));
    }
}

/// Keeps `cluster_db0_prefix` of the state current. `data_dir` is `None` if the follower keeps its data in memory.
async fn learn(data_dir: Option<PathBuf>, dialer: Arc<Dialer>, state: Arc<FollowerState>) {
    let mut saved = load(data_dir.clone()).await;
    let mut known = saved.clone();
    let mut source = state.source.subscribe();
    let mut retry_pause = RETRY_PAUSE_MIN;
    loop {
        let Source { cluster, link_number } = *source.borrow_and_update();
        let is_known = publish(&state, known.as_ref());
        let mut pause = REFRESH_INTERVAL;
        if let Some(cluster) = cluster
            && (link_number.is_some() || !is_known)
        {
            // A seed that is down must not delay the first answer. Later requests can take their time.
            let concurrency = if is_known { 1 } else { CONCURRENT_REQUESTS_MAX };
            if let Some(answer) = ask_seeds(&dialer, cluster, concurrency).await {
                if known.as_ref() != Some(&answer) {
                    tracing::info!(
                        prefix = answer.prefix,
                        "learned the prefix of the members' Redis database 0"
                    );
                }
                if saved.as_ref() != Some(&answer) {
                    match save(data_dir.clone(), &answer).await {
                        Ok(()) => saved = Some(answer.clone()),
                        Err(error) => {
                            tracing::warn!(%error, "the prefix of Redis database 0 cannot be saved")
                        }
                    }
                }
                known = Some(answer);
                publish(&state, known.as_ref());
                retry_pause = RETRY_PAUSE_MIN;
            } else {
                pause = retry_pause;
                retry_pause = (2 * retry_pause).min(RETRY_PAUSE_MAX);
            }
        }
        let _ = timeout(pause.mul_f64(rand::random_range(0.5..1.0)), source.changed()).await;
    }
}

/// Publishes the prefix if it belongs to the follower's current cluster, and returns whether it does.
fn publish(state: &FollowerState, known: Option<&ClusterPrefix>) -> bool {
    // This guard keeps the cluster from changing meanwhile.
    let source = state.source.borrow();
    let known = known.filter(|known| source.cluster.is_some_and(|id| id.to_string() == known.cluster));
    let prefix = known.map(|known| known.prefix.clone());
    state.cluster_db0_prefix.send_if_modified(|current| std::mem::replace(current, prefix.clone()) != prefix);
    prefix.is_some()
}

async fn ask_seeds(dialer: &Dialer, cluster: ClusterId, concurrency: usize) -> Option<ClusterPrefix> {
    let requests = stream::iter(dialer.seeds.to_vec()).map(|url| ask(dialer, url, cluster));
    pin!(requests.buffer_unordered(concurrency).filter_map(std::future::ready)).next().await
}

async fn ask(dialer: &Dialer, url: String, cluster: ClusterId) -> Option<ClusterPrefix> {
    let (_, body) = dialer.get(format!("{url}/v1/cluster")).await?;
    let mut view: SeedView = serde_json::from_slice(&body).ok()?;
    let prefix = view.settings.remove(DB0_PREFIX_SETTING)?;
    let is_valid = prefix.is_empty() || redis_api::is_valid_db0_prefix(&prefix);
    (is_valid && view.cluster == cluster.to_string())
        .then_some(ClusterPrefix { cluster: view.cluster, prefix })
}

/// The file is only a cache, so a damaged one is ignored.
async fn load(data_dir: Option<PathBuf>) -> Option<ClusterPrefix> {
    let path = data_dir?.join(FILE);
    let contents = spawn_blocking(move || small_file::load(&path)).await.ok()?.ok()??;
    if contents.version != FILE_VERSION {
        return None;
    }
    serde_json::from_slice(&contents.bytes).ok()
}

async fn save(data_dir: Option<PathBuf>, prefix: &ClusterPrefix) -> io::Result<()> {
    let Some(data_dir) = data_dir else { return Ok(()) };
    let bytes = serde_json::to_vec(prefix)?;
    timeout(DISK_TIMEOUT, spawn_blocking(move || write(&data_dir, &bytes))).await??
}

fn write(data_dir: &Path, bytes: &[u8]) -> io::Result<()> {
    // Without this file, the directory is no longer the one that the follower has set up.
    data_dir.join(NODE_FILE).metadata()?;
    small_file::save(&data_dir.join(FILE), FILE_VERSION, bytes).map_err(io::Error::other)
}
