//! A DNS cache for datagram destinations. Expired entries stay in use while they are resolved again in the
//! background.
//!
//! A host name may resolve to several addresses, and the peer may listen on only one of them. Datagrams
//! therefore go to all addresses at first. Once a datagram arrives from one address, that address becomes the
//! *preferred* address, and later datagrams go only there.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::Instant;

use super::datagrams::Datagram;

/// The minimum time between two lookups of one host name, which limits retries after a failure.
const LOOKUP_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of datagrams queued per host name while it has no known address.
const PENDING_DATAGRAMS_MAX: usize = 4;
/// The maximum number of concurrent lookups.
const CONCURRENT_LOOKUPS_MAX: usize = 16;
/// The maximum number of addresses cached per host name.
const ADDRESSES_MAX: usize = 8;
/// The maximum number of datagrams sent to the preferred address without a response. After that, datagrams go
/// to all addresses again. A live member always responds sooner.
const UNANSWERED_DATAGRAMS_MAX: u32 = 16;

/// The cached addresses by `host:port`. The cache performs no I/O: the caller runs the lookups and reports
/// their results.
#[derive(Debug)]
pub(super) struct DnsCache {
    hosts: BTreeMap<String, CachedHost>,
    capacity: usize,
    ttl: Duration,
    lookups_in_flight: usize,
}

#[derive(Debug)]
struct CachedHost {
    addresses: Vec<SocketAddr>,
    /// The preferred address, and the number of datagrams sent to it since its last response.
    preferred: Option<(SocketAddr, u32)>,
    /// The time of the last successful lookup, or `None` if no lookup has succeeded yet or the entry was
    /// invalidated.
    resolved_at: Option<Instant>,
    last_lookup_started_at: Option<Instant>,
    is_resolving: bool,
    pending_datagrams: Vec<Datagram>,
    last_used: Instant,
}

/// The actions that the caller must take for one outgoing datagram.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SendPlan {
    /// The addresses to which the datagram must be sent now.
    pub targets: Vec<SocketAddr>,
    /// Whether to start a lookup and pass its result to `handle_resolved`.
    pub should_resolve: bool,
    /// Whether the datagram could be neither sent nor queued.
    pub dropped: bool,
}

impl DnsCache {
    pub(super) fn new(capacity: usize, ttl: Duration) -> DnsCache {
        DnsCache { hosts: BTreeMap::new(), capacity: capacity.max(1), ttl, lookups_in_flight: 0 }
    }

    /// Decides how to send a datagram to `host_port`. If the first lookup is still in progress, the datagram
    /// is queued, unless the host's queue is full.
    pub(super) fn plan_send(&mut self, host_port: &str, datagram: &Datagram, now: Instant) -> SendPlan {
        if let Ok(target) = host_port.parse() {
            return SendPlan { targets: vec![target], should_resolve: false, dropped: false };
        }
        let has_slot = self.hosts.contains_key(host_port) || self.evict_if_full();
        if !has_slot {
            return SendPlan { targets: Vec::new(), should_resolve: false, dropped: true };
        }
        let is_below_lookup_limit = self.lookups_in_flight < CONCURRENT_LOOKUPS_MAX;
        let host = self.hosts.entry(host_port.to_owned()).or_insert_with(|| CachedHost::new(now));
        host.last_used = now;
        let elapsed = |since: Instant| now.saturating_duration_since(since);
        let is_expired = host.resolved_at.is_none_or(|since| elapsed(since) >= self.ttl);
        let can_retry = host.last_lookup_started_at.is_none_or(|since| elapsed(since) >= LOOKUP_RETRY_DELAY);
        let should_resolve = is_expired && can_retry && is_below_lookup_limit && !host.is_resolving;
        if should_resolve {
            host.is_resolving = true;
            host.last_lookup_started_at = Some(now);
            self.lookups_in_flight += 1;
        }
        let mut dropped = false;
        if host.addresses.is_empty() {
            dropped = !host.is_resolving || host.pending_datagrams.len() >= PENDING_DATAGRAMS_MAX;
            if !dropped {
                host.pending_datagrams.push(datagram.clone());
            }
        }
        SendPlan { targets: host.next_targets(), should_resolve, dropped }
    }

    /// Stores the result of a lookup. Returns the target addresses and the datagrams that were waiting for
    /// them. An empty `resolved` means that the lookup failed, so the previous addresses are kept.
    pub(super) fn handle_resolved(
        &mut self,
        host_port: &str,
        resolved: &[SocketAddr],
        now: Instant,
    ) -> (Vec<SocketAddr>, Vec<Datagram>) {
        self.lookups_in_flight = self.lookups_in_flight.saturating_sub(1);
        let Some(host) = self.hosts.get_mut(host_port) else { return (Vec::new(), Vec::new()) };
        host.is_resolving = false;
        if !resolved.is_empty() {
            host.addresses = resolved.iter().copied().take(ADDRESSES_MAX).collect();
            host.preferred = host.preferred.filter(|(preferred, _)| host.addresses.contains(preferred));
            host.resolved_at = Some(now);
        }
        let pending = std::mem::take(&mut host.pending_datagrams);
        (if pending.is_empty() { Vec::new() } else { host.next_targets() }, pending)
    }

    /// Records that a datagram has arrived from `from`. If a host has several addresses and `from` is one of
    /// them, `from` becomes the host's preferred address.
    pub(super) fn record_source(&mut self, from: SocketAddr) {
        let multi_address_hosts = self.hosts.values_mut().filter(|host| host.addresses.len() > 1);
        for host in multi_address_hosts.filter(|host| host.addresses.contains(&from)) {
            host.preferred = Some((from, 0));
        }
    }

    /// Marks an entry as expired after a send error, so that its next use triggers a lookup.
    pub(super) fn invalidate(&mut self, host_port: &str) {
        if let Some(host) = self.hosts.get_mut(host_port) {
            host.resolved_at = None;
        }
    }

    /// Evicts the least recently used host if the cache is full, and returns whether a new host now fits.
    /// Hosts with a lookup in progress are never evicted.
    fn evict_if_full(&mut self) -> bool {
        if self.hosts.len() < self.capacity {
            return true;
        }
        let evictable_hosts = self.hosts.iter().filter(|(_, host)| !host.is_resolving);
        let oldest =
            evictable_hosts.min_by_key(|(_, host)| host.last_used).map(|(host_port, _)| host_port.clone());
        oldest.is_some_and(|host_port| self.hosts.remove(&host_port).is_some())
    }
}

impl CachedHost {
    fn new(now: Instant) -> CachedHost {
        CachedHost {
            addresses: Vec::new(),
            preferred: None,
            resolved_at: None,
            last_lookup_started_at: None,
            is_resolving: false,
            pending_datagrams: Vec::new(),
            last_used: now,
        }
    }

    /// Returns the targets for the next datagram: the preferred address while it responds, and otherwise all
    /// addresses.
    fn next_targets(&mut self) -> Vec<SocketAddr> {
        match &mut self.preferred {
            Some((preferred, unanswered)) if *unanswered < UNANSWERED_DATAGRAMS_MAX => {
                *unanswered += 1;
                vec![*preferred]
            }
            _ => self.addresses.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn datagram() -> Datagram {
        Datagram { to: model::NodeId(1), bytes: "x".into() }
    }

    fn at(millis: u64) -> Instant {
        static START: std::sync::OnceLock<Instant> = std::sync::OnceLock::new();
        *START.get_or_init(Instant::now) + Duration::from_millis(millis)
    }

    fn addresses(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn caches_addresses_and_resolves_again_after_ttl() {
        let mut cache = DnsCache::new(8, Duration::from_secs(5));
        let datagram = datagram();
        let first = cache.plan_send("a:1", &datagram, at(0));
        assert_eq!(first, SendPlan { targets: vec![], should_resolve: true, dropped: false });
        let second = cache.plan_send("a:1", &datagram, at(1));
        assert_eq!(
            second,
            SendPlan { targets: vec![], should_resolve: false, dropped: false },
            "only one lookup runs at a time"
        );
        let resolved = addresses(&["[::1]:1"]);
        let (targets, pending) = cache.handle_resolved("a:1", &resolved, at(2));
        assert_eq!((&targets, pending.len()), (&resolved, 2));
        assert!(!cache.plan_send("a:1", &datagram, at(4_000)).should_resolve);
        let expired = cache.plan_send("a:1", &datagram, at(5_002));
        assert_eq!(
            (&expired.targets, expired.should_resolve),
            (&resolved, true),
            "an expired entry stays in use during the new lookup"
        );
        cache.handle_resolved("a:1", &[], at(5_003));
        let after_failure = cache.plan_send("a:1", &datagram, at(5_500));
        assert_eq!(
            after_failure,
            SendPlan { targets: resolved, should_resolve: false, dropped: false },
            "a failed lookup keeps the previous addresses"
        );
        assert!(cache.plan_send("a:1", &datagram, at(6_100)).should_resolve);
        let new_addresses = addresses(&["10.0.0.9:1"]);
        cache.handle_resolved("a:1", &new_addresses, at(6_200));
        assert_eq!(cache.plan_send("a:1", &datagram, at(6_300)).targets, new_addresses);
        cache.invalidate("a:1");
        assert!(
            cache.plan_send("a:1", &datagram, at(7_300)).should_resolve,
            "an invalidated entry is resolved again"
        );
    }

    #[test]
    fn prefers_responding_address_and_falls_back_to_all() {
        let mut cache = DnsCache::new(8, Duration::from_secs(1_000));
        let datagram = datagram();
        cache.plan_send("a:1", &datagram, at(0));
        let all = addresses(&["[::1]:1", "10.0.0.1:1", "10.0.0.2:1"]);
        assert_eq!(cache.handle_resolved("a:1", &all, at(1)).0, all);
        cache.record_source(addresses(&["10.0.0.3:1"])[0]);
        assert_eq!(cache.plan_send("a:1", &datagram, at(2)).targets, all, "an unrelated source is ignored");
        for responder in [all[1], all[2]] {
            cache.record_source(responder);
            for _ in 0..UNANSWERED_DATAGRAMS_MAX {
                assert_eq!(cache.plan_send("a:1", &datagram, at(3)).targets, [responder]);
            }
            assert_eq!(
                cache.plan_send("a:1", &datagram, at(3)).targets,
                all,
                "all addresses are used once the preferred address stops responding"
            );
        }
        cache.record_source(all[2]);
        cache.handle_resolved("a:1", &all[..2], at(4));
        assert_eq!(
            cache.plan_send("a:1", &datagram, at(5)).targets,
            all[..2],
            "a preferred address is discarded once DNS no longer returns it"
        );
    }

    #[test]
    fn hosts_and_pending_datagrams_are_bounded() {
        let mut cache = DnsCache::new(4, Duration::from_secs(5));
        let datagram = datagram();
        for n in 0..100 {
            let host_port = format!("host-{n}:1");
            for _ in 0..10 {
                cache.plan_send(&host_port, &datagram, at(n));
            }
            assert!(cache.hosts.len() <= 4);
            assert!(cache.hosts.values().all(|host| host.pending_datagrams.len() <= PENDING_DATAGRAMS_MAX));
            cache.handle_resolved(&host_port, &[], at(n));
        }
        assert!(cache.hosts.contains_key("host-99:1"));
        assert_eq!(cache.lookups_in_flight, 0);
    }
}
