//! Decides when each value of a key with TTL updates may expire, and checks that an extension holds.
//!
//! A *setting* is a write that chooses a TTL, as opposed to one that inherits it. A value may expire by the TTL with
//! which it was written, by a setting that updated it, or by a later or concurrent setting on another sibling. It never
//! expires by a setting that a reset had seen before the value was written. A value may also expire together with a
//! newer, concurrent value whose TTL was set after both were written.

use std::collections::{BTreeMap, BTreeSet};

use model::{ClusterId, Dot, Entry, Expiry, Hlc, Key, Kind, Sibling, Ttl, TtlAdoption};

use crate::exemption::Exemption;
use crate::host::Member;
use crate::ledger::{Ledger, LedgerWrite};
use crate::typed::TypedOp;
use crate::world::World;

/// The TTLs that the values of one key have had.
#[derive(Debug, Default)]
pub(crate) struct TtlHistory {
    settings: Vec<Setting>,
    values: BTreeMap<Dot, WrittenValue>,
}

#[derive(Debug)]
struct Setting {
    dot: Dot,
    ttl: Ttl,
    /// Whether the write was an HTTP PUT, whose TTL spreads only through components.
    is_http_put: bool,
    /// The existing values to which the coordinator applied the TTL.
    updated_values: BTreeSet<Dot>,
}

#[derive(Debug)]
struct WrittenValue {
    kind: Kind,
    ttl: Ttl,
    /// The settings that the write had seen, if it reset the key or created its value.
    discarded_settings: BTreeSet<Dot>,
    /// The earlier values that were already gone from the coordinator's entry after the write.
    superseded_values: BTreeSet<Dot>,
    /// Whether a write removed the value while its coordinator considered it expired.
    is_removed_as_expired: bool,
}

impl TtlHistory {
    /// Records a write whose last dot is `dot`. `op` is `None` for an import.
    pub(super) fn record(&mut self, op: Option<TypedOp>, dot: Dot, before: &Entry, after: &Entry) {
        let values = || after.siblings().iter().filter(|sibling| sibling.kind() != Kind::ResetMarker);
        let is_new = |sibling: &&Sibling| before.sibling(sibling.dot()).is_none();
        let is_reset = matches!(op, Some(TypedOp::Set(_) | TypedOp::HttpPut(_)));
        let starts_value = is_reset || !before.is_live();
        let is_superseded = |dot: &Dot| after.context().covers(*dot) && after.sibling(*dot).is_none();
        let superseded_values: BTreeSet<Dot> = self.values.keys().copied().filter(is_superseded).collect();
        for sibling in after.siblings() {
            let seen =
                self.settings.iter().map(|setting| setting.dot).filter(|dot| before.context().covers(*dot));
            self.values.entry(sibling.dot()).or_insert_with(|| WrittenValue {
                kind: sibling.kind(),
                ttl: sibling.ttl(),
                discarded_settings: seen.filter(|_| starts_value).collect(),
                superseded_values: superseded_values.clone(),
                is_removed_as_expired: false,
            });
        }
        let new_value_ttl = values().rfind(is_new).map(Sibling::ttl);
        let ttl = match op {
            Some(TypedOp::UpdateTtl(_)) => values().map(Sibling::ttl).max(),
            Some(TypedOp::Increment(Some(_))) => {
                new_value_ttl.filter(|ttl| !before.ttls(TtlAdoption::default()).contains(ttl))
            }
            None | Some(TypedOp::Set(_) | TypedOp::HttpPut(_)) => new_value_ttl,
            Some(_) => None,
        };
        let Some(ttl) = ttl else { return };
        let updated = values().filter(|sibling| sibling.ttl() == ttl && !is_new(sibling));
        self.settings.push(Setting {
            dot,
            // A TTL that was written with its value may have no time of its own.
            ttl: if ttl.updated == Hlc::ZERO { Ttl { updated: dot.hlc, ..ttl } } else { ttl },
            is_http_put: matches!(op, Some(TypedOp::HttpPut(_))),
            updated_values: updated.map(Sibling::dot).collect(),
        });
    }

    /// Returns the settings that updated a value.
    fn updates_of(&self, dot: Dot) -> impl Iterator<Item = &Setting> {
        self.settings.iter().filter(move |setting| setting.updated_values.contains(&dot))
    }

    /// Returns the TTLs that a value may have. An update of the value rules out an older TTL if `replaces` holds for
    /// the update and that TTL's expiry.
    fn possible_ttls(
        &self,
        dot: Dot,
        value: &WrittenValue,
        replaces: &dyn Fn(&Setting, Expiry) -> bool,
    ) -> Vec<Ttl> {
        let has_components = || self.values.values().any(|other| other.kind != Kind::Plain);
        let applies = |setting: &&Setting| {
            let is_later = setting.ttl.updated > dot.hlc;
            let may_spread = match value.kind {
                Kind::ResetMarker => false,
                Kind::Plain => is_later && (!setting.is_http_put || has_components()),
                _ => is_later || setting.ttl > value.ttl,
            };
            setting.updated_values.contains(&dot)
                || (may_spread && setting.dot != dot && !value.discarded_settings.contains(&setting.dot))
        };
        let updates: Vec<&Setting> = self.updates_of(dot).collect();
        let is_replaced =
            |ttl: &Ttl| updates.iter().any(|update| update.ttl > *ttl && replaces(update, ttl.expiry));
        let ttls = self.settings.iter().filter(applies).map(|setting| setting.ttl).chain([value.ttl]);
        ttls.filter(|ttl| !is_replaced(ttl)).collect()
    }

    /// Returns the earliest expiry that a value may have. See `possible_ttls` for `replaces`.
    fn earliest_expiry(&self, dot: Dot, replaces: impl Fn(&Setting, Expiry) -> bool) -> Option<Expiry> {
        let value = self.values.get(&dot)?;
        let is_rival = |other: &WrittenValue| {
            let is_separate = value.kind == Kind::Plain || value.kind.value_type() != other.kind.value_type();
            is_separate
                && ![value.kind, other.kind].contains(&Kind::ResetMarker)
                && !other.superseded_values.contains(&dot)
        };
        let rivals = self.values.range(dot..).skip(1).filter(|(_, other)| is_rival(other));
        let rival_ttls =
            rivals.flat_map(|(other_dot, other)| self.possible_ttls(*other_dot, other, &replaces));
        let caps = rival_ttls.filter(|ttl| ttl.updated >= dot.hlc);
        caps.chain(self.possible_ttls(dot, value, &replaces)).map(|ttl| ttl.expiry).min()
    }
}

impl Ledger {
    /// Updates the expiries of a key's values after a write that changed its entry from `before` to `after`. `now` is the
    /// time by which the coordinator judged expiry.
    pub(crate) fn update_expiries(
        &mut self,
        cluster: ClusterId,
        key: &Key,
        now: Hlc,
        before: &Entry,
        after: &Entry,
    ) {
        let Some(history) = self.typed_histories.get_mut(&(cluster, key.clone())) else { return };
        for dot in history.ttls.values.keys().copied().collect::<Vec<_>>() {
            let Some(write) = self.writes.get_mut(&dot) else { continue };
            write.expiry = history.ttls.earliest_expiry(dot, |_, _| false).unwrap_or(write.expiry);
            write.extended_expiry = history.ttls.earliest_expiry(dot, |_, _| true).unwrap_or(write.expiry);
            // If the coordinator has dropped the whole entry, its new context can cover the value without having it.
            let is_removed = after.context().covers(dot) && after.sibling(dot).is_none();
            let looked_expired = match before.sibling(dot) {
                Some(sibling) => sibling.expiry().is_expired_at(now),
                None => !before.context().covers(dot) && write.expiry.is_expired_at(now),
            };
            if let Some(value) = history.ttls.values.get_mut(&dot) {
                value.is_removed_as_expired |= is_removed && looked_expired;
            }
        }
    }
}

impl World {
    /// Verifies that a member has every extended value that nothing replaced, with the TTL of its last extension.
    pub(super) fn verify_extensions(
        &self,
        member: &Member,
        history: &TtlHistory,
        entry: &Entry,
    ) -> Result<(), String> {
        let horizon = self.ledger.horizon(member.cluster);
        let loss = |dot| self.loss_exemption(&member.core.meta().membership, dot);
        let is_acknowledged = |dot| self.ledger.writes.get(&dot).is_some_and(|write| write.acknowledged);
        let is_binding = |update: &Setting| is_acknowledged(update.dot);
        for (dot, value) in history.values.iter().filter(|(dot, _)| is_acknowledged(**dot)) {
            let Some(write) = self.ledger.writes.get(dot) else { continue };
            let extensions = history.updates_of(*dot).filter(|update| is_binding(update));
            let extensions = extensions.filter(|update| !update.ttl.expiry.is_expired_at(horizon));
            let sibling = entry.sibling(*dot);
            let mut missing =
                extensions.filter(|update| sibling.is_none_or(|sibling| sibling.ttl() < update.ttl));
            let is_excused = |update: &Setting| match sibling {
                Some(_) => self.ledger.exemptions.excuse(update.dot, loss(update.dot)),
                None if !write.replaced_by.is_empty() && !value.is_removed_as_expired => true,
                None => {
                    self.excuse_expiry(history, *dot, horizon, &is_binding, &loss)
                        || self.ledger.exemptions.excuse(*dot, loss(*dot))
                }
            };
            if let Some(update) = missing.find(|update| !is_excused(update)) {
                return Err(format!("lacks the TTL extension {} of {dot}", update.dot));
            }
        }
        Ok(())
    }

    /// Returns whether a follower may have removed a value as expired, after it had shown it with `shown_ttl`.
    pub(crate) fn excuse_expiry_at_follower(&self, dot: Dot, write: &LedgerWrite, shown_ttl: Ttl) -> bool {
        let Some(history) = self.ledger.typed_histories.get(&(write.cluster, write.key.clone())) else {
            return false;
        };
        let loss = |dot| self.is_lost_to_members(dot).then_some(Exemption::FollowerHasLostWrite);
        let horizon = self.ledger.horizon(write.cluster);
        self.excuse_expiry(&history.ttls, dot, horizon, &|update| update.ttl <= shown_ttl, &loss)
    }

    /// Returns whether a value may have been removed as expired, despite the updates for which `is_binding` holds.
    /// `loss` returns the exemption under which the members may lack an update.
    fn excuse_expiry(
        &self,
        history: &TtlHistory,
        dot: Dot,
        horizon: Hlc,
        is_binding: &dyn Fn(&Setting) -> bool,
        loss: &dyn Fn(Dot) -> Option<Exemption>,
    ) -> bool {
        let is_expired_despite = |is_effective: &dyn Fn(&Setting, Expiry) -> bool| {
            let expiry =
                history.earliest_expiry(dot, |update, old| is_binding(update) && is_effective(update, old));
            expiry.is_some_and(|expiry| expiry.is_expired_at(horizon))
        };
        // A replica removes a single sibling once it has every update with a timestamp up to the sibling's expiry.
        let is_timely = |update: &Setting, old: Expiry| !old.is_expired_at(update.dot.hlc);
        let exemption = || {
            if history.values.get(&dot)?.is_removed_as_expired {
                Some(Exemption::WriteAfterMissedExtension)
            } else if is_expired_despite(&is_timely) {
                Some(Exemption::LateExtension)
            } else if is_expired_despite(&|update, old| is_timely(update, old) && loss(update.dot).is_none())
            {
                history.updates_of(dot).find_map(|update| loss(update.dot))
            } else {
                None
            }
        };
        is_expired_despite(&|_, _| true) || self.ledger.exemptions.excuse(dot, exemption())
    }
}
