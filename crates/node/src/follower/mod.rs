//! Runs a node as a follower: a read-only replica that is not a cluster member. A follower has no transport, no
//! hybrid logical clock and few periodic tasks, so an idle one costs almost nothing.
//!
//! | module | responsibility |
//! |---|---|
//! | `replication` | the thread that runs the `follow` protocol |
//! | `dial`, `seed_client` | opening connections to upstreams and seeds |
//! | `direct_reports` | reporting to the roster without a link |
//! | `nearness` | finding the near seeds |
//! | `stand_ins`, `seed_urls` | replacing the seeds that have left the cluster |
//! | `db0_prefix` | learning the prefix of the cluster's Redis database 0 |
//! | `disk`, `access_markers` | the follower's files |
//! | `state` | the state that requests read |
//! | `service`, `telemetry` | the requests of clients and operators |
//! | `forward`, `seeds`, `silence`, `outage` | passing writes on to a seed, choosing that seed, and noticing that it or all of them no longer answer |

mod access_markers;
pub mod damaged_copy;
mod db0_prefix;
mod dial;
mod direct_reports;
mod disk;
mod forward;
mod nearness;
mod outage;
mod replication;
mod seed_client;
mod seed_urls;
mod seeds;
mod service;
mod silence;
mod stand_ins;
mod state;
mod telemetry;

use std::sync::Arc;

use ::service::{AccessPolicy, Service, ServiceHandle};
use command::exit::FatalError;
use http_api::ClientDrain;
use model::NodeId;
use settings::Settings;
use tokio_util::sync::CancellationToken;

use self::dial::Dialer;
use self::direct_reports::DirectReporter;
use self::disk::FollowerDisk;
use self::forward::SeedForwarder;
use self::replication::Replicator;
pub use self::service::FollowerNodeService;
use self::stand_ins::SeedRefresher;
use self::state::FollowerState;
use super::upstream::admission::Admission;
use super::upstream::connections::{Connections, Input};
use crate::host::memory_pool::MemoryPool;
use crate::host::ports::{ClientListeners, spawn_server, stop_after_drain};
use crate::host::retry::Retry;
use crate::host::security::https;
use crate::host::{systemd, tasks, traces};
use crate::replica::Supervisor;
use crate::replica::metrics::MetricsCollector;

/// Runs a follower until `shutdown` is cancelled. `into_service` completes the follower's part of the service.
pub async fn run<S: Service>(
    settings: Settings,
    supervisor: &Arc<Supervisor>,
    shutdown: CancellationToken,
    into_service: fn(FollowerNodeService) -> S,
) -> Result<(), FatalError> {
    let dialer = Arc::new(Dialer::new(&settings)?);
    let Some((disk, mut listeners)) =
        shutdown.run_until_cancelled(acquire(&settings, supervisor)).await.transpose()?
    else {
        return Ok(());
    };
    let id = disk.node_id()?.unwrap_or_else(|| NodeId(rand::random()));
    let bound_address = listeners.http.local_addr().unwrap_or(settings.http);
    let redis_address = listeners.redis.as_ref().and_then(|listener| listener.local_addr().ok());
    let draining = CancellationToken::new();
    let (tls, certificate) =
        https::start(&settings, &draining).await?.map(|https| (https.config, https.resolver)).unzip();
    let (tracer, exporter) = traces::start_exporter(&settings, settings.name.as_str())?.unzip();
    let data_dir = (!settings.memory).then_some(settings.data_dir.as_path());
    let metrics = MetricsCollector::new(data_dir, None, certificate.clone());
    let state = Arc::new(FollowerState::new(
        &settings,
        id,
        dialer.seeds.clone(),
        bound_address,
        metrics,
        Arc::clone(supervisor),
        tracer,
    ));
    tracing::info!(name = %settings.name, %id, http = %bound_address, redis = redis_address.map(tracing::field::display), follow = %settings.follow.join(","), "starting");

    if let Some(refresher) = SeedRefresher::load(&settings, &dialer, &state).await {
        tasks::spawn(draining.clone().run_until_cancelled_owned(refresher.run()));
    }
    db0_prefix::start(&settings, &dialer, &state, &mut listeners, &draining);
    let connections = Connections::new()?;
    let inputs = connections.input_sender();
    let admission =
        settings.relay.as_ref().map(|_| Admission::new(inputs.clone(), &settings, settings.follower_slots()));
    let forwarder = SeedForwarder::new(
        dialer.seed_client(),
        Arc::clone(&state),
        settings.requests_max,
        settings.consistency,
        MemoryPool::for_reads(&settings),
    );
    let zone = settings.zone.as_ref().map(ToString::to_string);
    let survey =
        nearness::run(Arc::clone(&forwarder.seeds), Arc::clone(&state), zone, settings.relay.is_some());
    tasks::spawn(draining.clone().run_until_cancelled_owned(survey));
    let outage =
        Arc::clone(&forwarder.outage).watch(Arc::clone(&forwarder.seeds), state.lacks_member.subscribe());
    tasks::spawn(draining.clone().run_until_cancelled_owned(outage));
    let silence = Arc::clone(&forwarder.silent_seeds).watch(Arc::clone(&forwarder.seeds));
    tasks::spawn(draining.clone().run_until_cancelled_owned(silence));
    let service = into_service(FollowerNodeService {
        state: Arc::clone(&state),
        draining: draining.clone(),
        admission,
        forwarder: Arc::new(forwarder),
    });
    let service = ServiceHandle::new(Arc::new(service), AccessPolicy::Follower(Arc::clone(&state.policy)));
    let client_drain = ClientDrain::new(settings.drain_time);
    let server =
        spawn_server(service, &settings, listeners, &state.metrics.redis, tls, &client_drain, &draining);
    let (status_state, readiness_state) = (Arc::clone(&state), Arc::clone(&state));
    let stop = &supervisor.stop;
    stop_after_drain(shutdown.clone(), stop.clone(), client_drain, move || {
        readiness_state.not_ready_reason().is_none()
    });
    systemd::spawn_notifier(move || status_state.describe(), draining.clone());

    let replicator = Replicator {
        settings,
        state,
        disk,
        connections,
        dialer,
        certificate,
        shutdown: shutdown.clone(),
        draining: draining.clone(),
    };
    let (config, state, dialer) =
        (replicator.config(), Arc::clone(&replicator.state), Arc::clone(&replicator.dialer));
    let reporter = Arc::new(DirectReporter { state, dialer, initial_report: config.initial_report() });
    tasks::spawn(draining.clone().run_until_cancelled_owned(Arc::clone(&reporter).run()));
    let mut finished = replicator.spawn(config)?;
    let early_result = stop.run_until_cancelled(&mut finished).await;
    reporter.wait_for_stopping_children().await;
    draining.cancel();
    let _ = inputs.send(Input::Stop);
    // A follower that exits because of a fault must count as missing.
    if shutdown.is_cancelled() {
        reporter.report_stop().await;
    }
    let _ = server.await;
    traces::shutdown_exporter(exporter).await;
    let result = match early_result {
        Some(result) => result,
        None => finished.await,
    };
    result.unwrap_or_else(|_| Err(FatalError::Failed("the replication thread exited".into())))
}

/// Locks the data directory and binds the client ports. Transient errors are retried as for a member.
async fn acquire(
    settings: &Settings,
    supervisor: &Arc<Supervisor>,
) -> Result<(FollowerDisk, ClientListeners), FatalError> {
    let mut retry = Retry::new(settings.start_wait);
    let disk = retry.run(async || FollowerDisk::open(settings, supervisor)).await?;
    Ok((disk, retry.run(async || ClientListeners::bind(settings)).await?))
}
