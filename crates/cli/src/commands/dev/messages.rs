//! The messages that `mangrove dev` prints for the user.

use std::path::Path;
use std::process::ExitStatus;

use command::cluster::describe_exit;
use command::output::{Colour, Screen, TableCell, pluralize};

use super::plan::{NodePlan, NodeRole};

/// The minimum terminal width for listing two followers on each line.
const TWO_COLUMNS_WIDTH_MIN: usize = 92;

/// Returns the message that lists each node's addresses, process ID and restart command.
pub(super) fn started_message(
    screen: Screen,
    executable: &Path,
    dev_dir: &Path,
    nodes: &[(&NodePlan, u32)],
) -> String {
    let count = command::output::pluralize(nodes.len() as u64, "node", "nodes");
    let mut text = format!("{count}, with data and logs in {}\n", dev_dir.display());
    for (plan, pid) in nodes {
        text.push_str(&format!(
            "\n{}  http://{}  gossip {}  pid {pid}\n    to restart it after killing it:\n    {}\n",
            screen.paint(Colour::Bold, &plan.slot.name),
            plan.slot.client_address,
            plan.slot.peer_address,
            screen.paint(Colour::Dim, &plan.shell_command(executable)),
        ));
    }
    text.push('\n');
    text
}

/// Returns the message with example commands that is printed when all nodes are ready.
pub(super) fn ready_message(screen: Screen, executable: &Path, nodes: &[(&NodePlan, u32)]) -> String {
    let is_single_node = nodes.len() == 1;
    let title = if is_single_node {
        "The node is ready.".to_owned()
    } else {
        format!("All {} nodes are ready.", nodes.len())
    };
    let mut text = format!("\n{}", screen.paint(Colour::Green, &title));
    let (Some((first, _)), Some((last, pid))) = (nodes.first(), nodes.last()) else { return text };
    let executable = executable.display();
    let (usage_hint, catch_up_hint) = if is_single_node {
        ("Write and read:", String::new())
    } else {
        let name = &last.slot.name;
        let hint = format!(
            "To see {name} catch up: run kill -9 {pid}, write a key, then restart {name} with the command \
             above.\n"
        );
        ("Write to one, read from another:", hint)
    };
    text.push_str(&format!(
        " {usage_hint}\n\n  \
         curl -T /etc/hosts http://{first}/v1/kv/etc/hosts\n  \
         curl http://{last}/v1/kv/etc/hosts\n  \
         {executable} status --endpoint http://{first}\n\n\
         {catch_up_hint}\
         Ctrl-C stops all nodes; their data is kept.\n\n",
        first = first.slot.client_address,
        last = last.slot.client_address,
    ));
    text
}

/// Returns the message that lists the followers in two columns, or an empty string if there are none.
pub(super) fn followers_message(
    screen: Screen,
    executable: &Path,
    member: &NodePlan,
    followers: &[(&NodePlan, u32)],
) -> String {
    let Some((last, _)) = followers.last() else { return String::new() };
    let cells = |(plan, pid): &(&NodePlan, u32)| {
        let role = if plan.role == NodeRole::Relay { "relay" } else { "leaf" };
        [plan.slot.name.clone(), role.to_owned(), plan.slot.url(), pid.to_string()].map(TableCell::plain)
    };
    let columns = if screen.width.is_some_and(|width| width < TWO_COLUMNS_WIDTH_MIN) { 1 } else { 2 };
    let rows = followers.chunks(columns).map(|row| row.iter().flat_map(cells).collect()).collect();
    let header = ["name", "role", "http", "pid"].repeat(columns.min(followers.len()));
    format!(
        "\n{}\n{}. To see how fresh they are:\n\n  {executable} followers list --endpoint {member}\n  \
         {executable} status --endpoint {follower}\n",
        screen.table(&header, rows),
        pluralize(followers.len() as u64, "follower is ready", "followers are ready"),
        executable = executable.display(),
        member = member.slot.url(),
        follower = last.slot.url(),
    )
}

/// Returns the message for a node that exited or was killed while the cluster was running.
pub(super) fn exit_message(
    executable: &Path,
    plan: &NodePlan,
    status: &std::io::Result<ExitStatus>,
) -> String {
    let condition = if plan.role == NodeRole::Member { "unless it has left the cluster, " } else { "" };
    format!(
        "{} has {}; {condition}restart it with:\n    {}\n",
        plan.slot.name,
        describe_exit(status),
        plan.shell_command(executable)
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::dev::plan::plan_nodes;

    #[test]
    fn lists_followers_in_two_columns() {
        let plans = crate::commands::dev::followers::plan_cluster(1, 3, 7710, Path::new("/d"), &[]).unwrap();
        let followers: Vec<(&NodePlan, u32)> = plans[1..].iter().zip(71..).collect();
        let text = followers_message(Screen::PLAIN, Path::new("mangrove"), &plans[0], &followers);
        insta::assert_snapshot!(text.trim(), @r"
        name  role   http                   pid  name  role  http                   pid
        f1    relay  http://127.0.0.1:7720  71   f2    leaf  http://127.0.0.1:7721  72
        f3    leaf   http://127.0.0.1:7722  73

        3 followers are ready. To see how fresh they are:

          mangrove followers list --endpoint http://127.0.0.1:7710
          mangrove status --endpoint http://127.0.0.1:7722
        ");
    }

    #[test]
    fn renders_startup_messages() {
        let nodes = plan_nodes(2, 7710, Path::new("/d"), &[]).unwrap();
        let nodes: Vec<(&NodePlan, u32)> = nodes.iter().zip([71, 72]).collect();
        let executable = Path::new("/bin/mangrove");
        let text = started_message(Screen::PLAIN, executable, Path::new("/d"), &nodes);
        // `--found` lets n1 create the cluster, and `--allow-drills` permits fault injection.
        insta::assert_snapshot!(text + &ready_message(Screen::PLAIN, executable, &nodes), @r"
        2 nodes, with data and logs in /d

        n1  http://127.0.0.1:7710  gossip 127.0.0.1:7711  pid 71
            to restart it after killing it:
            /bin/mangrove serve --name n1 --data-dir /d/n1 --http 127.0.0.1:7710 --gossip 127.0.0.1:7711 --join 127.0.0.1:7721 --found --allow-drills --history-prefix '*'

        n2  http://127.0.0.1:7720  gossip 127.0.0.1:7721  pid 72
            to restart it after killing it:
            /bin/mangrove serve --name n2 --data-dir /d/n2 --http 127.0.0.1:7720 --gossip 127.0.0.1:7721 --join 127.0.0.1:7711 --allow-drills --history-prefix '*'


        All 2 nodes are ready. Write to one, read from another:

          curl -T /etc/hosts http://127.0.0.1:7710/v1/kv/etc/hosts
          curl http://127.0.0.1:7720/v1/kv/etc/hosts
          /bin/mangrove status --endpoint http://127.0.0.1:7710

        To see n2 catch up: run kill -9 72, write a key, then restart n2 with the command above.
        Ctrl-C stops all nodes; their data is kept.
        ");
    }
}
