//! The background task of a registration, which performs its renewals and updates one at a time.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use model::Key;
use tokio::sync::{Notify, mpsc, oneshot, watch};
use tokio::time::{Instant, sleep};

use super::holder::{Holder, watch_key};
use super::options::RegisterOptions;
use crate::client::Client;
use crate::error::Error;
use crate::health::Health;
use crate::send::is_outage;

const RETRY_PAUSE_MIN: Duration = Duration::from_millis(50);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);
/// The bounds of the timeout for a renewal at one endpoint, which is otherwise the time between two renewals.
const ATTEMPT_TIMEOUT_MIN: Duration = Duration::from_secs(2);
const ATTEMPT_TIMEOUT_MAX: Duration = Duration::from_secs(10);

pub(super) struct ValueUpdate {
    pub value: Bytes,
    pub reply: oneshot::Sender<Result<(), Error>>,
}

#[derive(Debug, Clone)]
pub(super) struct Status {
    pub error: Option<Error>,
    /// The time at which the last successful write ended.
    pub renewed_at: Instant,
}

pub(super) struct Renewals {
    /// This client tries each endpoint once, and with a short timeout.
    client: Client,
    holder: Holder,
    value: Bytes,
    interval: Duration,
    /// The next renewal is due `pause` after `started_at`.
    started_at: Instant,
    pause: Duration,
    status: watch::Sender<Status>,
    health: Health,
}

impl Renewals {
    /// Performs the first write.
    pub async fn start(
        patient_client: &Client,
        key: &Key,
        value: Bytes,
        options: &RegisterOptions,
    ) -> Result<(Self, watch::Receiver<Status>), Error> {
        let interval = options.ttl / 3;
        let mut client = patient_client.clone();
        client.request_timeout = interval.clamp(ATTEMPT_TIMEOUT_MIN, ATTEMPT_TIMEOUT_MAX);
        client.retry_timeout = Duration::ZERO;
        let started_at = Instant::now();
        let mut holder = Holder::new(key.clone(), options.ttl);
        let first_client = if options.starts_offline { &client } else { patient_client };
        let error = match holder.store(first_client, &value).await {
            Ok(()) => None,
            Err(error) if options.starts_offline && is_outage(&error) => Some(error),
            Err(error) => return Err(holder.qualify_rejection(&client, &value, error)),
        };
        let (status, receiver) = watch::channel(Status { error: None, renewed_at: started_at });
        let health = Health::new(format!("the registration of {key}"));
        let mut renewals =
            Self { client, holder, value, interval, started_at, pause: interval, status, health };
        renewals.record(started_at, error);
        Ok((renewals, receiver))
    }

    /// Runs until the sender of `updates` is dropped.
    pub async fn run(mut self, updates: mpsc::Receiver<ValueUpdate>) -> Holder {
        let client = self.client.clone();
        let key = self.holder.key.clone();
        let vacated = Notify::new();
        let mut is_watched = true;
        let watch = async {
            watch_key(&client, &key, &vacated).await;
            is_watched = false;
            pending().await
        };
        tokio::select! {
            biased;
            () = watch => {}
            () = self.keep_renewing(updates, &vacated) => {}
        }
        self.holder.is_watched = is_watched;
        self.holder
    }

    async fn keep_renewing(&mut self, mut updates: mpsc::Receiver<ValueUpdate>, vacated: &Notify) {
        loop {
            tokio::select! {
                biased;
                update = updates.recv() => {
                    let Some(ValueUpdate { value, reply }) = update else { return };
                    // The caller may have cancelled the update.
                    let _ = reply.send(self.update(value).await);
                }
                () = vacated.notified() => self.renew().await,
                () = sleep(self.pause.saturating_sub(self.started_at.elapsed())) => self.renew().await,
            }
        }
    }

    async fn renew(&mut self) {
        let started_at = Instant::now();
        let result = self.holder.store(&self.client, &self.value).await;
        self.record(started_at, result.err());
    }

    async fn update(&mut self, value: Bytes) -> Result<(), Error> {
        let started_at = Instant::now();
        match self.holder.store(&self.client, &value).await {
            Err(error) if !is_outage(&error) => {
                return Err(self.holder.qualify_rejection(&self.client, &value, error));
            }
            result => self.record(started_at, result.err()),
        }
        self.value = value;
        Ok(())
    }

    /// Publishes the outcome of a write, and schedules the next one.
    fn record(&mut self, started_at: Instant, error: Option<Error>) {
        self.started_at = started_at;
        self.pause = match error {
            None => self.interval,
            Some(_) => {
                self.interval.clamp(RETRY_PAUSE_MIN, RETRY_PAUSE_MAX).mul_f64(rand::random_range(0.5..1.0))
            }
        };
        self.health.record(error.as_ref());
        self.status.send_modify(|status| {
            if error.is_none() {
                status.renewed_at = Instant::now();
            }
            status.error = error;
        });
    }
}
