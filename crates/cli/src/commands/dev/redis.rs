//! Gives the members of `mangrove dev` their Redis ports.

use std::ffi::OsString;
use std::net::{SocketAddr, TcpListener};

use super::plan::{NodePlan, NodeRole};

const REDIS_FLAG: &str = "--redis";
/// The difference between a node's Redis port and its HTTP port.
const PORT_OFFSET: u16 = 2;

/// Adds a Redis port to each member unless the user has set the flag, and returns a message that lists the ports. A
/// port that is in use is skipped, because the cluster is useful without it.
pub(super) fn add_redis_ports(plans: &mut [NodePlan]) -> String {
    let is_redis_flag =
        |argument: &OsString| argument.to_string_lossy().split('=').next() == Some(REDIS_FLAG);
    let needs_port =
        |plan: &&mut NodePlan| plan.role == NodeRole::Member && !plan.arguments.iter().any(is_redis_flag);
    let mut message = String::new();
    for plan in plans.iter_mut().filter(needs_port) {
        let (name, http) = (&plan.slot.name, plan.slot.client_address);
        let address = http.port().checked_add(PORT_OFFSET).map(|port| SocketAddr::new(http.ip(), port));
        if let Some(address) = address.filter(|address| TcpListener::bind(address).is_ok()) {
            plan.arguments.extend([REDIS_FLAG.into(), address.to_string().into()]);
            message.push_str(&format!("Redis clients reach {name} at redis://{address}\n"));
        } else {
            message.push_str(&format!(
                "There is no Redis port for {name}, because its HTTP port plus {PORT_OFFSET} is not free\n"
            ));
        }
    }
    if message.is_empty() { message } else { message + "\n" }
}
