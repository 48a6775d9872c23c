//! Derives the limits on client connections from the settings and the process's limit on open files.
//!
//! The store and the connections to peers have priority over clients for file descriptors, because a store
//! that cannot open a file stops accepting writes until the node restarts.

use settings::Settings;

/// The default limit on client connections.
const CONNECTIONS_DEFAULT: usize = 4_096;

/// The file descriptors reserved for the store, peer connections and all other uses.
const RESERVED_FILE_DESCRIPTORS: usize = 256;

/// The last of these exports needs an admin token.
pub const CONCURRENT_EXPORTS_MAX: usize = 4;

/// The maximum numbers of concurrent client connections and watches.
pub struct ConnectionLimits {
    pub connections: usize,
    pub connections_per_address: usize,
    /// The combined limit on watches and long-polling reads.
    pub watches: usize,
}

/// Returns the configured limits, with the number of connections capped by the limit on open files.
pub fn from_settings(settings: &Settings) -> ConnectionLimits {
    compute_limits(settings, open_files_limit())
}

/// Computes the limits. By default, watches may use half of the connections, which leaves the rest for short
/// requests. One client address may use three quarters of the connections.
fn compute_limits(settings: &Settings, file_limit: Option<usize>) -> ConnectionLimits {
    let configured = settings.connections_max.unwrap_or(CONNECTIONS_DEFAULT);
    let connections = file_limit.map_or(configured, |file_limit| cap_connections(file_limit, configured));
    let half_of_connections = (connections / 2).max(1);
    ConnectionLimits {
        connections,
        // The setting `connections_each_max` is the limit for each client address.
        connections_per_address: settings.connections_each_max.unwrap_or(connections - connections / 4),
        watches: settings.watches_max.unwrap_or(half_of_connections),
    }
}

/// Caps the configured number of connections so that clients use at most half of the file descriptors, and
/// leave at least `RESERVED_FILE_DESCRIPTORS` free. The cap is never below 8.
fn cap_connections(file_limit: usize, configured: usize) -> usize {
    configured.min((file_limit / 2).min(file_limit.saturating_sub(RESERVED_FILE_DESCRIPTORS)).max(8))
}

/// Returns the soft limit on open files, or `None` if there is no limit.
pub fn open_files_limit() -> Option<usize> {
    let limit = rlimit::Resource::NOFILE.get_soft().ok().filter(|limit| *limit != rlimit::INFINITY)?;
    limit.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_cap_leaves_file_descriptors_for_the_store() {
        assert_eq!(cap_connections(1_024, 4_096), 512);
        assert_eq!(cap_connections(300, 4_096), 44);
        assert_eq!(cap_connections(64, 4_096), 8);
        assert_eq!(cap_connections(1_000_000, 4_096), 4_096);
        assert_eq!(cap_connections(1_024, 3), 3);
    }

    #[test]
    fn derives_unset_limits_from_connection_limit() {
        let settings = Settings { watches_max: Some(7), ..Settings::default() };
        let ConnectionLimits { connections, connections_per_address, watches } =
            compute_limits(&settings, Some(1_024));
        assert_eq!((connections, connections_per_address, watches), (512, 384, 7));
    }
}
