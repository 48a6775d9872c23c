//! Plans the addresses, directories and command lines of the nodes of `mangrove dev`.

use std::ffi::OsString;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::Path;

use command::cluster::NodeSlot;
use command::error::CliError;
use command::exit::FatalError;

use crate::formats::shell::shell_quote;

/// The difference between the ports of consecutive nodes.
pub(super) const PORT_STEP: u16 = 10;

/// The flag that allows drills (deliberately injected faults), such as isolating a node temporarily.
const ALLOW_DRILLS_FLAG: &str = "--allow-drills";

/// The role of a node. The nodes start in this order, so that each follower finds an upstream at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeRole {
    Member,
    Relay,
    Leaf,
}

/// The configuration of one node and the command line that starts it.
#[derive(Debug)]
pub(super) struct NodePlan {
    /// The node's name, paths and addresses.
    pub(super) slot: NodeSlot,
    pub(super) role: NodeRole,
    /// The command-line arguments, without the program name.
    pub(super) arguments: Vec<OsString>,
}

impl NodePlan {
    /// Returns a shell command that restarts the node.
    pub(super) fn shell_command(&self, executable: &Path) -> String {
        let words =
            std::iter::once(executable.as_os_str()).chain(self.arguments.iter().map(OsString::as_os_str));
        words.map(shell_quote).collect::<Vec<_>>().join(" ")
    }
}

/// Plans `count` members with ports starting at `base_port`.
pub(super) fn plan_nodes(
    count: u16,
    base_port: u16,
    dir: &Path,
    extra_args: &[OsString],
) -> Result<Vec<NodePlan>, CliError> {
    let port_overflow = || {
        CliError::Refused(format!(
            "{count} nodes starting at port {base_port} need ports above 65535: choose a lower --http-base"
        ))
    };
    let create_slot = |index: u16| {
        let port = base_port.checked_add(index.checked_mul(PORT_STEP)?)?;
        NodeSlot::new(usize::from(index), dir, port)
    };
    let slots: Vec<NodeSlot> =
        (0..count).map(create_slot).collect::<Option<_>>().ok_or_else(port_overflow)?;
    let plan_node = |slot: &NodeSlot| {
        let mut arguments = slot.serve_arguments(&slots);
        // Allow drills unless the user set the flag, so that the user can try out a partition. Drills are
        // safe here, because the nodes listen only on loopback.
        if !extra_args.iter().any(|argument| argument.to_string_lossy().starts_with(ALLOW_DRILLS_FLAG)) {
            arguments.push(ALLOW_DRILLS_FLAG.into());
        }
        if !extra_args.iter().any(|argument| argument.to_string_lossy().starts_with("--history-prefix")) {
            arguments.extend(["--history-prefix".into(), "*".into()]);
        }
        arguments.extend(extra_args.iter().cloned());
        NodePlan { slot: slot.clone(), role: NodeRole::Member, arguments }
    };
    Ok(slots.iter().map(plan_node).collect())
}

/// Checks that every address can be bound. This runs before any node starts, to avoid a partial cluster.
pub(super) fn check_ports(nodes: &[NodePlan]) -> Result<(), CliError> {
    for NodePlan { slot, .. } in nodes {
        check_tcp_port("HTTP", slot.client_address)?;
        if slot.is_follower {
            continue;
        }
        check_tcp_port("gossip", slot.peer_address)?;
        UdpSocket::bind(slot.peer_address)
            .map_err(|error| bind_error("gossip", slot.peer_address, &error))?;
    }
    Ok(())
}

fn check_tcp_port(listener: &'static str, address: SocketAddr) -> Result<(), CliError> {
    TcpListener::bind(address).map(drop).map_err(|error| bind_error(listener, address, &error))
}

fn bind_error(listener: &'static str, address: SocketAddr, error: &std::io::Error) -> CliError {
    FatalError::from_bind_error(listener, address, "--http-base", error).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plans_ports_and_seeds_for_three_nodes() {
        let nodes =
            plan_nodes(3, 7710, Path::new("/data/my dev"), &["--rumors".into(), "off".into()]).unwrap();
        let commands: Vec<String> =
            nodes.iter().map(|node| node.shell_command(Path::new("/bin/mangrove"))).collect();
        // `--found` lets n1 create the cluster.
        insta::assert_snapshot!(commands.join("\n"), @r"
        /bin/mangrove serve --name n1 --data-dir '/data/my dev/n1' --http 127.0.0.1:7710 --gossip 127.0.0.1:7711 --join 127.0.0.1:7721,127.0.0.1:7731 --found --allow-drills --history-prefix '*' --rumors off
        /bin/mangrove serve --name n2 --data-dir '/data/my dev/n2' --http 127.0.0.1:7720 --gossip 127.0.0.1:7721 --join 127.0.0.1:7711,127.0.0.1:7731 --allow-drills --history-prefix '*' --rumors off
        /bin/mangrove serve --name n3 --data-dir '/data/my dev/n3' --http 127.0.0.1:7730 --gossip 127.0.0.1:7731 --join 127.0.0.1:7711,127.0.0.1:7721 --allow-drills --history-prefix '*' --rumors off
        ");
    }

    #[test]
    fn passes_extra_arguments_to_every_node() {
        use clap::Parser;

        #[derive(Parser)]
        struct ServeArgs {
            #[command(flatten)]
            flags: settings::SettingFlags,
            #[arg(long, default_value_t = false)]
            stop_with_stdin: bool,
        }
        // The repair governor throttles repairs. Here it only serves as an example of a setting.
        let extra_args = ["--allow-drills=on", "--transport-delay", "25ms", "--repair-governor", "off"];
        let extra_args = extra_args.map(OsString::from);
        for node in plan_nodes(3, 7710, Path::new("d"), &extra_args).unwrap() {
            let parsed =
                ServeArgs::try_parse_from(node.arguments.iter().chain([&"--stop-with-stdin".into()]))
                    .unwrap();
            assert!(parsed.stop_with_stdin);
            let settings = settings::load(&parsed.flags, [], None).unwrap().settings;
            assert!(settings.allow_drills && !settings.repair_governor, "{}", node.slot.name);
            assert_eq!(settings.transport_delay.as_millis(), 25);
        }
    }

    #[test]
    fn rejects_ports_above_65535() {
        assert!(plan_nodes(2, 65_530, Path::new("d"), &[]).is_err());
        assert!(plan_nodes(1, 65_534, Path::new("d"), &[]).is_ok());
        assert!(plan_nodes(1, 65_535, Path::new("d"), &[]).is_err());
    }

    #[test]
    fn reports_port_in_use() {
        // Let the kernel choose the port, to avoid conflicts with concurrent tests.
        let occupied = TcpListener::bind("127.0.0.1:0").unwrap();
        let port = occupied.local_addr().unwrap().port();
        let nodes = plan_nodes(1, port, Path::new("d"), &[]);
        let Ok(nodes) = nodes else { return };
        let error = check_ports(&nodes).unwrap_err();
        assert_eq!(error.exit_code(), 2);
        let line = error.message().unwrap();
        assert!(line.starts_with(&format!("the HTTP port 127.0.0.1:{port} is in use")), "{line}");
    }
}
