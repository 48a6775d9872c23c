//! Announces that one of the node's certificates is about to expire.

use std::time::Duration;

use tokio::time::sleep;
use transport::certificate::CertificateExpiry;

use crate::host::clock::wall_ms;

const CHECK_INTERVAL: Duration = Duration::from_secs(60 * 60);
const REMINDER_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// Describes the expiry of the certificate in `setting`, if its renewal is overdue.
pub fn describe(setting: &str, expiry: Option<CertificateExpiry>) -> Option<String> {
    let now = wall_ms() / 1_000;
    let expires_at = expiry.filter(|expiry| now >= expiry.overdue_at)?.expires_at;
    let time = jiff::Timestamp::from_second(i64::try_from(expires_at).ok()?).ok()?;
    let verb = if now > expires_at { "expired" } else { "expires" };
    Some(format!(
        "the certificate of {setting} {verb} at {time}; renew it (docs/operate/production.md#certificates)"
    ))
}

/// Logs an overdue renewal once a day, forever.
pub(super) async fn log_reminders(setting: &str, current_expiry: impl Fn() -> Option<CertificateExpiry>) {
    loop {
        match describe(setting, current_expiry()) {
            Some(reminder) => {
                tracing::warn!("{reminder}");
                sleep(REMINDER_INTERVAL).await;
            }
            None => sleep(CHECK_INTERVAL).await,
        }
    }
}
