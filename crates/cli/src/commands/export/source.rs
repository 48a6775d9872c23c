//! Chooses the node for an export, and says why its data may be incomplete.

use std::time::Duration;

use api::{Liveness, Warning, WarningType};
use client::{Client, ClusterView, Export, KeyRange, Listing, ListingPage, Show};
use command::error::CliError;
use command::output::sanitize;
use futures_util::TryStreamExt;
use jiff::Timestamp;
use model::{ExportItem, ExportReader, KEY_BYTES_MAX};
use tokio::time::{Instant, sleep};

use crate::endpoint::{EndpointArgs, RemoteClient, is_catching_up, is_follower};

/// The longest wait for a node that reports no problem. In the largest clusters, a follower's time is two minutes old.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(180);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

const CUT_OFF: &[WarningType] = &[WarningType::Isolated, WarningType::NoUpstream];
const STALE: &[WarningType] = &[WarningType::RepairStalled, WarningType::ReplicaDiffers, WarningType::Stale];

fn warns(warnings: &[Warning], kinds: &[WarningType]) -> bool {
    warnings.iter().any(|warning| kinds.iter().any(|kind| kind.name() == warning.kind))
}

/// A reason to prefer another node. Later variants are worse.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Doubt {
    Stale,
    CutOff,
    DataLost,
    NotServing,
}

impl Doubt {
    fn of(view: &ClusterView, is_catching_up: bool) -> Option<Self> {
        use WarningType::{DataLost, ReplicaDamaged};
        let warns = |kinds: &[WarningType]| warns(&view.node.warnings, kinds);
        let down = view.members.iter().filter(|member| member.liveness == Liveness::Down).count();
        let is_unready = view.node.ready == Some(false);
        // A member that is catching up, or a follower that is too stale for reads, still exports the copy that it has.
        let has_stale_copy = is_catching_up || (is_follower(view) && !view.root.is_empty());
        let doubts = [
            (Self::NotServing, (is_unready && !has_stale_copy) || warns(&[ReplicaDamaged])),
            (Self::DataLost, warns(&[DataLost]) || view.damage.as_ref().is_some_and(|damage| !damage.healed)),
            (Self::CutOff, warns(CUT_OFF) || (down > 0 && 2 * down >= view.members.len())),
            (Self::Stale, is_unready || is_catching_up || warns(STALE)),
        ];
        doubts.into_iter().find_map(|(doubt, applies)| applies.then_some(doubt))
    }

    fn describe(self, node: &str) -> String {
        let reason = match self {
            Self::Stale => "may lack recent writes",
            Self::CutOff => "is cut off from the majority, and may lack recent writes",
            Self::DataLost => "has lost data that no member could heal",
            Self::NotServing => "was not ready",
        };
        format!("{} {reason}", sanitize(node))
    }
}

pub(super) struct Source {
    pub remote: RemoteClient,
    pub view: ClusterView,
    pub doubt: Option<Doubt>,
    /// The time up to which an export must be complete, in Unix milliseconds. It is `None` for the only member.
    since_ms: Option<u64>,
}

impl Source {
    /// Waits until the node has every write that a majority has now, or until there is a doubt. A node notices only after some
    /// seconds that it is cut off or lags, so its warnings alone prove nothing.
    async fn await_writes(mut self, prefix: &[u8]) -> Result<Self, CliError> {
        if self.doubt.is_some() || (self.view.members.len() == 1 && !is_follower(&self.view)) {
            return Ok(self);
        }
        let (started_ms, _) = read_times(&self.remote.client, prefix).await?;
        self.start_repairs().await;
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let mut interval = POLL_INTERVAL_MIN;
        while self.doubt.is_none() {
            sleep(interval).await;
            interval = (interval * 2).min(POLL_INTERVAL_MAX);
            let (_, complete_until_ms) = read_times(&self.remote.client, prefix).await?;
            if complete_until_ms >= Some(started_ms) {
                self.since_ms = Some(started_ms);
                break;
            }
            self = inspect(self.remote, prefix).await?;
            if Instant::now() >= deadline {
                self.doubt.get_or_insert(Doubt::Stale);
            }
        }
        Ok(self)
    }

    /// Shortens the wait at a member, which would otherwise start these sessions within seconds. Only an admin may do that.
    async fn start_repairs(&self) {
        let ClusterView { node, members, .. } = &self.view;
        let peers =
            members.iter().filter(|member| member.id != node.id && member.liveness == Liveness::Alive);
        for peer in peers.take(members.len() / 2) {
            if self.remote.client.repair(&peer.name).await.is_err() {
                return;
            }
        }
    }

    /// Starts the export. Behind a load balancer, it may come from another node, for which this waits too.
    pub async fn start_export(&mut self, prefix: &[u8]) -> Result<Export, CliError> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        loop {
            let export = self.remote.client.export(prefix).await?;
            if parse_ms(export.complete_until.as_deref()) >= self.since_ms {
                return Ok(export);
            }
            if Instant::now() >= deadline {
                self.doubt = Some(Doubt::Stale);
                return Ok(export);
            }
            drop(export);
            sleep(POLL_INTERVAL_MAX).await;
        }
    }

    pub fn warning(&self) -> Option<String> {
        self.doubt.map(|doubt| doubt.describe(&self.view.node.name))
    }
}

/// Returns the node's current time and the time up to which it is complete, in Unix milliseconds by its clock.
async fn read_times(client: &Client, prefix: &[u8]) -> Result<(u64, Option<u64>), CliError> {
    if let Ok(page) = list_one_key(client, prefix).await
        && let Some(now_ms) = parse_ms(page.served_at.as_deref())
    {
        return Ok((now_ms, parse_ms(page.complete_until.as_deref())));
    }
    // A node that is too stale for reads, or older than 0.15.0, states the times only in an export, which needs a free slot.
    let mut longest_prefix = prefix.to_vec();
    longest_prefix.resize(KEY_BYTES_MAX, b'~');
    let mut export = client.export(&longest_prefix).await?;
    let mut reader = ExportReader::default();
    while let Some(chunk) = export.chunks.try_next().await? {
        reader.feed(&chunk);
    }
    let Ok(Some(ExportItem::Header(header))) = reader.read() else {
        return Err(CliError::Failed("the node's response is not an export".to_owned()));
    };
    Ok((header.started_ms, parse_ms(export.complete_until.as_deref())))
}

async fn list_one_key(client: &Client, prefix: &[u8]) -> Result<ListingPage, client::Error> {
    let range = KeyRange::prefix(prefix);
    client.list_page(&Listing { range, show: Show::Keys, limit: Some(1), ..Listing::default() }).await
}

fn parse_ms(time: Option<&str>) -> Option<u64> {
    time?.parse::<Timestamp>().ok()?.as_millisecond().try_into().ok()
}

/// Among the endpoints that hold `prefix`, returns the first that has all earlier writes, or else the best one.
pub(super) async fn choose(endpoints: &EndpointArgs, prefix: &[u8]) -> Result<Source, CliError> {
    let (mut doubtful, mut errors) = (Vec::new(), Vec::new());
    for remote in endpoints.connect_each()? {
        let check = async {
            endpoints.with_failover_timeout(inspect(remote, prefix)).await?.await_writes(prefix).await
        };
        match check.await {
            Ok(source) if source.doubt.is_none() => return Ok(source),
            Ok(source) => doubtful.push(source),
            Err(error) => errors.push(error),
        }
    }
    doubtful.into_iter().min_by_key(|source| source.doubt).ok_or_else(|| match errors.len() {
        0 | 1 => errors.pop().unwrap_or(CliError::Refused("no --endpoint was given".to_owned())),
        _ => CliError::Failed(
            Vec::from_iter(errors.iter().filter_map(CliError::message)).join("; the next endpoint: "),
        ),
    })
}

/// Reads the pages of an export to a directory. Behind a load balancer, each may come from another node.
pub(super) struct ListingSource {
    client: Client,
    /// Whether the command reads a follower's open prefix without a token, and so can see only the node's readiness.
    is_open: bool,
    warning: Option<String>,
    /// The time up to which each page must be complete, in Unix milliseconds.
    since_ms: Option<u64>,
    /// Whether a page came from a member that is too old to state how current it is.
    has_unchecked_page: bool,
}

impl ListingSource {
    pub async fn choose(endpoints: &EndpointArgs, prefix: &[u8]) -> Result<Self, CliError> {
        let error = match choose(endpoints, prefix).await {
            Ok(source) => {
                return Ok(Self {
                    warning: source.warning(),
                    client: source.remote.client,
                    is_open: false,
                    since_ms: source.since_ms,
                    has_unchecked_page: false,
                });
            }
            Err(error) => error,
        };
        let client = endpoints.connect()?.client;
        match client.cluster().await {
            Err(client::Error::Problem(problem)) if problem.status == 401 => {
                let since_ms = parse_ms(list_one_key(&client, prefix).await?.served_at.as_deref());
                Ok(Self { client, is_open: true, warning: None, since_ms, has_unchecked_page: false })
            }
            _ => Err(error),
        }
    }

    /// Requests the first page of `listing` until a node that has all earlier writes serves it, or until there is a warning.
    pub async fn read_page(&mut self, listing: &Listing) -> Result<ListingPage, client::Error> {
        let deadline = Instant::now() + CATCH_UP_TIMEOUT;
        let mut interval = POLL_INTERVAL_MIN;
        loop {
            let page = self.client.list_page(listing).await?;
            if self.warning.is_some() || parse_ms(page.complete_until.as_deref()) >= self.since_ms {
                return Ok(page);
            }
            if page.served_at.is_none() && page.complete_until.is_none() {
                self.has_unchecked_page = true;
                return Ok(page);
            }
            if Instant::now() >= deadline || (self.is_open && !self.reports_no_problem().await?) {
                self.warning = Some(Doubt::Stale.describe("the node"));
                return Ok(page);
            }
            sleep(interval).await;
            interval = (interval * 2).min(POLL_INTERVAL_MAX);
        }
    }

    async fn reports_no_problem(&self) -> Result<bool, client::Error> {
        let readiness = self.client.ready().await?;
        Ok(readiness.ready && !warns(&readiness.warnings, &[CUT_OFF, STALE].concat()))
    }

    /// Returns why the listing that has just ended may be incomplete. It can have missed the keys of damaged records.
    pub async fn finish(self, deletes_files: bool) -> Result<Option<String>, CliError> {
        let doubt = if self.is_open {
            (!self.reports_no_problem().await?).then(|| Doubt::Stale.describe("the node"))
        } else {
            let view = self.client.cluster().await?;
            let damage = Doubt::of(&view, is_catching_up(&view)).filter(|doubt| *doubt >= Doubt::DataLost);
            damage.map(|doubt| doubt.describe(&view.node.name))
        };
        let upgrade_hint = (deletes_files && self.has_unchecked_page)
            .then(|| "a node must be upgraded before it can confirm that a listing is complete".to_owned());
        Ok(doubt.or(self.warning).or(upgrade_hint))
    }
}

async fn inspect(remote: RemoteClient, prefix: &[u8]) -> Result<Source, CliError> {
    let view = remote.client.cluster().await?;
    if is_follower(&view) {
        remote.check_scope(prefix).await?;
    }
    let doubt = Doubt::of(&view, is_catching_up(&view));
    if doubt == Some(Doubt::NotServing) {
        remote.ensure_ready().await?;
    }
    Ok(Source { remote, view, doubt, since_ms: None })
}
