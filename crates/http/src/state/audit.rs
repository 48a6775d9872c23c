//! The audit log of admin actions.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{Method, StatusCode};
use parking_lot::Mutex;
use service::Access;
use tokio::runtime::Handle;

use crate::headers::IMPORT;
use crate::request::access::AuthRequirement;
use crate::request::extensions::ClientInfo;

/// The path whose audit events are coalesced, because one import may consist of thousands of requests.
const IMPORT_PATH: &str = "/v1/import";

/// How often the repeated requests of an import are summarized in the audit log.
const COALESCE_INTERVAL: Duration = Duration::from_secs(60);

/// An admin action in progress. It is logged on drop, so a client cannot avoid the audit log by
/// disconnecting.
pub(crate) struct AuditGuard<'a> {
    log: &'a AuditLog,
    event: AuditEvent,
}

impl<'a> AuditGuard<'a> {
    /// Returns `None` if the request is read-only or does not need an admin token. A write of an import is logged at once.
    pub fn start(auth: AuthRequirement, parts: &Parts, access: &Access, log: &'a AuditLog) -> Option<Self> {
        let is_write = parts.method != Method::GET && parts.method != Method::HEAD;
        if is_write && auth == AuthRequirement::KeyAccess && parts.headers.contains_key(IMPORT) {
            // The event omits the key, the port and the status, so that all writes of the import are coalesced.
            log.record(AuditEvent {
                actor: access.display_name().to_owned(),
                client_addr: ClientInfo::address(parts)
                    .map_or_else(String::new, |addr| addr.ip().to_string()),
                is_import_write: true,
                method: parts.method.clone(),
                ..AuditEvent::default()
            });
        }
        let is_admin_action = is_write && auth == AuthRequirement::Admin;
        // `then_some` would construct and drop a guard, and thus log an event, for every request.
        is_admin_action.then(|| {
            let client_addr = ClientInfo::address(parts).map(|addr| match parts.uri.path() {
                // An import may use several connections, and its events must still be coalesced.
                IMPORT_PATH => addr.ip().to_string(),
                _ => addr.to_string(),
            });
            let event = AuditEvent {
                actor: access.display_name().to_owned(),
                client_addr: client_addr.unwrap_or_default(),
                method: parts.method.clone(),
                path: parts.uri.path().to_owned(),
                query: parts.uri.query().map(str::to_owned),
                is_import_write: false,
                status: None,
            };
            AuditGuard { log, event }
        })
    }

    pub fn finish(mut self, status: StatusCode) {
        self.event.status = Some(status.as_u16());
    }
}

impl Drop for AuditGuard<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.event.status = Some(StatusCode::INTERNAL_SERVER_ERROR.as_u16());
        }
        self.log.record(mem::take(&mut self.event));
    }
}

/// The fields of one line in the audit log.
#[derive(Clone, Default, PartialEq, Eq)]
struct AuditEvent {
    actor: String,
    client_addr: String,
    method: Method,
    path: String,
    /// The query tells a restore from an import, and both from a dry run.
    query: Option<String>,
    is_import_write: bool,
    /// `None` if the client disconnected before the response.
    status: Option<u16>,
}

impl AuditEvent {
    /// Writes the log line. If the line summarizes repeated requests, `repeats` is their number.
    fn log(&self, repeats: Option<u64>) {
        // The field names and the message are documented, and operators search for them. "An admin's act"
        // means an admin action, and `more` is the number of repeats.
        let AuditEvent { actor, client_addr, method, path, query, is_import_write, status } = self;
        if *is_import_write {
            let verb = if method == Method::PUT { "writes files" } else { "deletes added keys" };
            return tracing::info!(target: "audit", by = actor, from = client_addr, more = repeats, "an import {verb}");
        }
        // The action may have taken effect even though the client disconnected.
        let client_disconnected = status.is_none().then_some(true);
        tracing::info!(
            target: "audit", by = actor, from = client_addr, %method, path, query, status,
            client_gone = client_disconnected, more = repeats, "an admin's act"
        );
    }
}

/// The audit log, which records every admin action regardless of its outcome. It keeps the latest import
/// event, so that the requests of one import can be coalesced.
#[derive(Default)]
pub(crate) struct AuditLog(Arc<Mutex<Option<CoalescedEvents>>>);

/// A series of identical audit events. The number of repeats is logged on drop.
struct CoalescedEvents {
    event: AuditEvent,
    /// The number of occurrences after the first, which was logged immediately.
    repeats: u64,
}

impl AuditLog {
    fn record(&self, event: AuditEvent) {
        if event.path != IMPORT_PATH && !event.is_import_write {
            return event.log(None);
        }
        let mut coalesced = self.0.lock();
        if let Some(coalesced) = coalesced.as_mut().filter(|coalesced| coalesced.event == event) {
            coalesced.repeats += 1;
            return;
        }
        // Dropping the previous series logs its repeats before the new event.
        *coalesced = None;
        event.log(None);
        *coalesced = Some(CoalescedEvents { event, repeats: 0 });
        // A timer ends the series, so that its repeats are logged even if no other import follows.
        if let Ok(runtime) = Handle::try_current() {
            let coalesced = Arc::downgrade(&self.0);
            runtime.spawn(async move {
                tokio::time::sleep(COALESCE_INTERVAL).await;
                if let Some(coalesced) = coalesced.upgrade() {
                    coalesced.lock().take();
                }
            });
        }
    }
}

impl Drop for CoalescedEvents {
    fn drop(&mut self) {
        if self.repeats > 0 {
            self.event.log(Some(self.repeats));
        }
    }
}
