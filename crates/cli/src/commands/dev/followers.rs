//! Plans the followers of `mangrove dev`, and divides the user's settings between them and the members.

use std::ffi::OsString;
use std::path::Path;

use command::cluster::{FollowerOptions, NodeSlot};
use command::error::CliError;

use super::plan::{NodePlan, NodeRole, PORT_STEP, plan_nodes};

/// The number of children of each member. It is low, so that even a small fleet forms a tree.
const MEMBER_SLOTS: &str = "4";

/// One in this many followers is a relay. A relay has 16 slots, so the fleet still fits if some relays stop.
const FOLLOWERS_PER_RELAY: u16 = 8;

/// The flags that only followers get.
const FOLLOWER_FLAGS: [&str; 5] =
    ["--follow-heartbeat", "--follow-prefix", "--memory", "--staleness-max", "--zone"];

/// The flags that both members and followers get. All flags that are in neither list go to the members.
const SHARED_FLAGS: [&str; 18] = [
    "--body-memory-max",
    "--cache-memory",
    "--catalogue-prefix",
    "--connections-each-max",
    "--connections-idle-max",
    "--connections-max",
    "--consistency",
    "--disk-kept-free",
    "--engine",
    "--http-names",
    "--log-format",
    "--log-level",
    "--otlp-endpoint",
    "--requests-max",
    "--response-memory-max",
    "--trace-ratio",
    "--value-bytes-max",
    "--watches-max",
];

/// Plans the members, then the relays, then the leaves. The followers' ports are consecutive, and start where
/// the next member's would be.
pub(super) fn plan_cluster(
    member_count: u16,
    follower_count: u16,
    base_port: u16,
    dir: &Path,
    settings: &[OsString],
) -> Result<Vec<NodePlan>, CliError> {
    if follower_count == 0 {
        return plan_nodes(member_count, base_port, dir, settings);
    }
    let DividedSettings { for_members, for_followers, memory } = divide_settings(settings)?;
    let mut plans = plan_nodes(member_count, base_port, dir, &for_members)?;
    let seeds: Vec<String> = plans.iter().map(|plan| plan.slot.url()).collect();
    let first_port = u32::from(base_port) + u32::from(member_count) * u32::from(PORT_STEP);
    for index in 0..follower_count {
        let port = u16::try_from(first_port + u32::from(index)).map_err(|_| {
            CliError::Refused(format!(
                "{follower_count} followers starting at port {first_port} need ports above 65535: choose a lower --http-base"
            ))
        })?;
        let slot = NodeSlot::follower(&format!("f{}", index + 1), dir, port);
        let relay = index < follower_count.div_ceil(FOLLOWERS_PER_RELAY);
        let mut arguments = slot.follower_arguments(&FollowerOptions { seeds: seeds.clone(), relay, memory });
        arguments.extend_from_slice(&for_followers);
        plans.push(NodePlan { slot, role: if relay { NodeRole::Relay } else { NodeRole::Leaf }, arguments });
    }
    Ok(plans)
}

#[derive(Debug, Default)]
struct DividedSettings {
    for_members: Vec<OsString>,
    for_followers: Vec<OsString>,
    /// Whether the followers run without a data directory.
    memory: bool,
}

fn divide_settings(settings: &[OsString]) -> Result<DividedSettings, CliError> {
    let mut divided = DividedSettings::default();
    let mut has_slots = false;
    // Each chunk is a flag followed by its values.
    for setting in settings.chunk_by(|_, next| !next.as_encoded_bytes().starts_with(b"--")) {
        let text = setting.join("=".as_ref()).to_string_lossy().into_owned();
        let (flag, value) = text.split_once('=').unwrap_or((&text, "on"));
        match (flag, value) {
            ("--memory", "on") => divided.memory = true,
            ("--require-token", "on") => {
                return Err(CliError::Refused(
                    "--followers cannot be combined with --require-token, because each follower then needs a token: \
                     pass -- --followers-max 16 instead, and start followers with mangrove serve --follow"
                        .to_owned(),
                ));
            }
            _ if FOLLOWER_FLAGS.contains(&flag) => divided.for_followers.extend_from_slice(setting),
            _ => {
                has_slots |= flag == "--followers-max";
                divided.for_members.extend_from_slice(setting);
                if SHARED_FLAGS.contains(&flag) {
                    divided.for_followers.extend_from_slice(setting);
                }
            }
        }
    }
    if !has_slots {
        divided.for_members.extend(["--followers-max", MEMBER_SLOTS].map(OsString::from));
    }
    Ok(divided)
}

#[cfg(test)]
mod tests {
    use super::*;
    use settings::table;

    fn commands(followers: u16, settings: &str) -> Result<Vec<String>, CliError> {
        let settings: Vec<OsString> = settings.split_whitespace().map(OsString::from).collect();
        let plans = plan_cluster(1, followers, 7710, Path::new("/d"), &settings)?;
        Ok(plans.iter().map(|plan| plan.shell_command(Path::new("m"))).collect())
    }

    #[test]
    fn gives_each_setting_to_the_nodes_that_use_it() {
        let settings = "--secret-file /d/secret --log-level warn --staleness-max=1m --rumors off";
        insta::assert_snapshot!(commands(2, settings).unwrap().join("\n"), @r"
        m serve --name n1 --data-dir /d/n1 --http 127.0.0.1:7710 --gossip 127.0.0.1:7711 --found --allow-drills --history-prefix '*' --secret-file /d/secret --log-level warn --rumors off --followers-max 4
        m serve --name f1 --data-dir /d/f1 --http 127.0.0.1:7720 --follow http://127.0.0.1:7710 --relay http://127.0.0.1:7720 --log-level warn --staleness-max=1m
        m serve --name f2 --data-dir /d/f2 --http 127.0.0.1:7721 --follow http://127.0.0.1:7710 --log-level warn --staleness-max=1m
        ");
        let lines = commands(1, "--memory --followers-max 9").unwrap();
        assert!(lines[0].ends_with("--allow-drills --history-prefix '*' --followers-max 9"), "{lines:?}");
        assert!(lines[1].contains("--memory") && !lines[1].contains("--data-dir"), "{lines:?}");
        assert!(!commands(0, "").unwrap()[0].contains("--followers-max"));
    }

    #[test]
    fn listed_flags_are_settings() {
        for flag in FOLLOWER_FLAGS.iter().chain(&SHARED_FLAGS) {
            assert!(table::all().any(|setting| setting.flag() == *flag), "{flag}");
        }
    }

    #[test]
    fn relays_have_a_slot_for_every_follower() {
        for count in [1, 8, 9, 20, 200] {
            let lines = commands(count, "").unwrap();
            let relays = lines.iter().filter(|line| line.contains("--relay")).count();
            assert!(relays * 16 >= usize::from(count), "{count}");
        }
    }

    #[test]
    fn refuses_tokens_and_ports_above_65535() {
        assert!(commands(1, "--require-token").is_err());
        assert!(commands(1, "--require-token off").is_ok());
        assert!(plan_cluster(1, 6, 65_520, Path::new("d"), &[]).is_ok());
        assert!(plan_cluster(1, 7, 65_520, Path::new("d"), &[]).is_err());
    }
}
