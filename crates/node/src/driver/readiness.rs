//! Why this node does not serve clients, in words.

use api::WarningType;
use gossip::core::{MemberStatus, Serving, Status};
use gossip::liveness::LivenessState;
use gossip::stability::Cause;
use http_api::{Moment, Warning, sentence};
use storage::MovedAside;

use super::leave_evict::waiting;
use super::member::NodeState;

impl NodeState {
    /// Why clients are not served, as a sentence, or none when they are.
    pub fn why_not(&self) -> Option<String> {
        self.reason().map(|reason| if reason.ends_with('.') { reason } else { reason + "." })
    }

    fn reason(&self) -> Option<String> {
        let Some(member) = self.member() else { return Some(self.report()) };
        // Before its store: whoever is removed must hear what is to become of what it holds.
        let status = member.status.borrow().clone();
        if status.serving == Serving::Removed {
            let left = status.leaving.is_some();
            return Some(if left { waiting(&status).1 } else { member.removed(&status) });
        }
        if let Some(reason) = member.store.failure() {
            return Some(format!("the store has stopped: {reason}"));
        }
        if let Some(reason) = member.clock.failure() {
            return Some(format!(
                "no write can be taken: the clock's reservation cannot be written: {reason}"
            ));
        }
        match &status.serving {
            Serving::Yes => None,
            Serving::Behind => {
                let why = why_behind(&status, self.damage.unhealed());
                Some(match self.unmet() {
                    Some(unmet) => format!("{why}. This node meets none: {}", unmet.why),
                    None => why,
                })
            }
            Serving::Leaving => Some(waiting(&status).1),
            Serving::Removed => Some(member.removed(&status)),
            Serving::Stopped(reason) => Some(format!("the store has stopped: {reason}")),
            Serving::Stopping => Some("stopping".into()),
        }
    }
}

fn why_behind(status: &Status, damage: Option<String>) -> String {
    let why = match (status.forgetting.behind, damage) {
        (None | Some(Cause::Joined), _) => "joined, and behind".to_owned(),
        (Some(Cause::Lost), Some(damage)) => format!("behind ({}: {damage})", Cause::Lost),
        (Some(cause), _) => format!("behind ({cause})"),
    };
    let awaited = || status.members.iter().filter(|member| status.forgetting.unmet.contains(&member.id));
    if awaited().next().is_none() {
        return format!("{why}: waiting for a first completed session with a member that is not behind");
    }
    let is_down = |member: &&MemberStatus| member.state == LivenessState::Down;
    let shown =
        |member| if is_down(&member) { format!("{} (down)", member.name) } else { member.name.clone() };
    let names: Vec<String> = awaited().map(shown).collect();
    let mut said = format!("{why}, as is every member that answers: waiting to meet {}", names.join(", "));
    if awaited().any(|member| is_down(&member)) {
        said += ". `mangrove evict NAME --force` gives up one that never returns, and what only it holds";
    }
    said
}

// What somebody should look into although this node serves: made again at each request, so that each warning ends with its
// cause.

impl NodeState {
    /// All of it, as it is now.
    pub(super) fn warnings(&self) -> Vec<Warning> {
        let isolated = self.unmet().map(|unmet| Warning {
            kind: WarningType::Isolated.name().to_owned(),
            since: Some(Moment(unmet.since_ms)),
            detail: sentence(&unmet.said()),
        });
        let no_datagrams = self.no_datagrams().map(|why| Warning {
            kind: WarningType::NoDatagrams.name().to_owned(),
            since: None,
            detail: sentence(&why),
        });
        let aside = self.moved_aside();
        isolated.into_iter().chain(no_datagrams).chain(aside.iter().map(moved_aside)).collect()
    }
}

fn moved_aside(MovedAside { folder, at_ms, why }: &MovedAside) -> Warning {
    let why = why.as_deref().unwrap_or("the reason is not noted there");
    Warning {
        kind: WarningType::StoreMovedAside.name().to_owned(),
        since: Some(Moment(*at_ms)),
        detail: format!(
            "The store could not be opened and is now {}: {why}. Once nothing is missed, move that folder away or delete it.",
            folder.display()
        ),
    }
}
