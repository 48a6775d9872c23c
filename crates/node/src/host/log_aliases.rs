//! Keeps operators' log filters working when a module moves. A log target is a module's path, and a directive of a filter
//! selects every target that starts with the path that it names.

/// Each former path of a module that logs, with its current path.
const ALIASES: &[(&str, &str)] = &[
    ("gossip::core::anti_entropy", "gossip::repair::runner"),
    ("gossip::session", "gossip::repair::session"),
    ("http_api::batch", "http_api::handlers::batch"),
    ("http_api::followers", "http_api::handlers::followers"),
    ("node::cli", "node::commands"),
    ("node::driver", "node::member"),
    ("node::driver::disk", "node::host::disk"),
    ("node::driver::disk::damage", "node::member::state::damage"),
    ("node::driver::follower", "node::follower"),
    ("node::driver::replica", "node::replica"),
    ("node::driver::runtime::clock", "node::host::clock"),
    ("node::driver::security", "node::host::security"),
    ("node::driver::service::drill", "node::member::state::drill"),
    ("node::driver::service::watches", "node::replica::watches"),
    ("node::driver::startup::bootstrap", "node::member::lifecycle::bootstrap"),
    ("node::driver::startup::duplicate_node", "node::member::lifecycle::duplicate_node"),
    ("node::driver::startup::open_store", "node::member::lifecycle::open_store"),
    ("node::driver::startup::rejoin", "node::member::lifecycle::rejoin"),
    ("node::driver::startup::client_server", "node::host::ports"),
    ("node::driver::startup::retry", "node::host::retry"),
    ("node::driver::startup::systemd", "node::host::systemd"),
    ("node::driver::telemetry::traces", "node::host::traces"),
    ("node::driver::upstream::roster", "node::member::state::roster"),
    ("node::logging", "node::host::logging"),
    ("node::replica::watches::reader", "node::replica::watches::dispatcher"),
    ("storage::commit_log", "storage::buffer::commit_log"),
    ("storage::crash_cleanup", "storage::engine::crash_cleanup"),
    ("storage::fjall", "storage::engine::fjall"),
    ("storage::flusher", "storage::store::flusher"),
    ("storage::quarantine", "storage::directory::quarantine"),
    ("storage::recovery", "storage::directory::recovery"),
    ("storage::reserve", "storage::engine::reserve"),
    ("storage::sled", "storage::engine::sled"),
];

/// Returns `filter` with further directives, which select the current paths of the modules that it selects by former paths.
pub fn expand(filter: &str) -> String {
    let mut directives: Vec<(&str, &str)> = filter
        .split(',')
        .map(str::trim)
        .map(|text| text.split_at(text.find(['[', '=']).unwrap_or(text.len())))
        .collect();
    // Of two directives for one path, the later applies, so the more specific one must come last.
    directives.sort_by_key(|(path, _)| path.len());
    let mut expanded = String::new();
    for (path, level) in directives {
        for (former, current) in ALIASES {
            let selects_all = former.starts_with(path) && !current.starts_with(path);
            if let Some(submodule) = path.strip_prefix(former).or(selects_all.then_some("")) {
                expanded.extend([current, submodule, level, ","]);
            }
        }
    }
    expanded + filter
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::*;

    #[test]
    fn former_paths_select_the_same_modules() {
        for (filter, selected, ignored) in [
            ("info,node::driver=debug", "node::host::disk::watchdog", "node::commands::serve"),
            ("node::driver::follower::dial", "node::follower::dial", "node::follower::seeds"),
            (
                "node::driver::disk=off,node::driver=debug",
                "node::member::state::roster",
                "node::member::state::damage",
            ),
            (
                "storage=debug,storage::sled=warn",
                "storage::engine::fjall::gate",
                "storage::engine::sled::log",
            ),
            ("node::driver::startup=debug", "node::member::lifecycle::rejoin", "node::member::lifecycle"),
            ("gossip::session=debug", "gossip::repair::session::repair", "gossip::repair::runner"),
            ("gossip::core=debug", "gossip::repair::runner::outcome", "gossip::repair::session"),
            ("http_api::batch=debug", "http_api::handlers::batch", "http_api::handlers::followers"),
            ("node=debug,node::host=off", "node::member::lifecycle", "node::host::clock"),
        ] {
            let targets: Targets = expand(filter).parse().unwrap();
            assert!(targets.would_enable(selected, &Level::DEBUG), "{filter}");
            assert!(!targets.would_enable(ignored, &Level::DEBUG), "{filter}");
        }
    }

    #[test]
    fn every_alias_leads_to_a_module() {
        for (_, current) in ALIASES {
            let path = Path::new(env!("CARGO_MANIFEST_DIR"))
                .join("..")
                .join(current.replace("http_api", "http").replacen("::", "/src/", 1).replace("::", "/"));
            assert!(path.is_dir() || path.with_extension("rs").is_file(), "{current} has moved");
        }
    }
}
