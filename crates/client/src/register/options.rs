//! The options of a registration.

use std::time::Duration;

/// Options for [`crate::Client::register_with`].
#[derive(Debug, Clone)]
pub struct RegisterOptions {
    pub(super) ttl: Duration,
    pub(super) starts_offline: bool,
}

impl RegisterOptions {
    /// Returns the options with which [`crate::Client::register`] registers a value for this TTL.
    pub fn new(ttl: Duration) -> Self {
        Self { ttl, starts_offline: false }
    }

    /// Lets the registration start during an outage, as soon as it has tried each endpoint. The renewals then store the value.
    #[must_use]
    pub fn start_offline(self) -> Self {
        Self { starts_offline: true, ..self }
    }
}
