//! The cluster: its members, what repair does, drills, and the tree of hashes.

use api::{AgreementView, ClusterView, Drills, Evicted, Leave, RepairBegun, Repairs};
use axum::http::StatusCode;
use utoipa::openapi::HttpMethod::{Get, Post};

use super::describe::{At, Described, json, json_like};
use super::many::object;
use super::parameters as take;
use crate::problem::ProblemKind::{self, *};

/// Under which heading these stand.
pub(super) const TAG: &str = "cluster";
/// Of a view that is there whatever state the node is in.
pub(super) const VIEW: &[ProblemKind] = &[UnknownParameter, BadPercentEncoding, Overloaded, Internal];
/// Of a small JSON body.
pub(super) const FIELDS: &[ProblemKind] =
    &[BadBody, BadJson, UnknownField, BadField, BodyTooLarge, UnsupportedMediaType, RequestTimeout];

pub(super) fn operations() -> Vec<At> {
    vec![
        At("/v1/cluster", Get, cluster()),
        At("/v1/cluster/agreement", Get, agreement()),
        At("/v1/cluster/leave", Get, leaving()),
        At("/v1/cluster/leave", Post, leave()),
        At("/v1/cluster/evict", Post, evict()),
        At("/v1/repairs", Get, repairs()),
        At("/v1/repairs", Post, repair()),
        At("/v1/drills", Get, drills()),
        At("/v1/drills", Post, drill()),
        At("/v1/tree", Get, tree("tree", "Hash all that this node holds")),
        At("/v1/tree/{path}", Get, tree("treePart", "Hash a range of tokens").takes([take::tree_path()])),
    ]
}

fn cluster() -> Described {
    let about =
        "Members, liveness, roots, when they were last proven identical, and how far deletes are forgotten.";
    Described::new("cluster", "The cluster as this node sees it", about)
        .tag(TAG)
        .shows::<ClusterView>("The cluster.")
        .refuses(&[VIEW])
}

fn agreement() -> Described {
    let about = "For each two members when they were last proven identical, as far as the node that answers has heard, and since when all are.";
    Described::new("agreement", "Whether the members agree, and since when", about)
        .tag(TAG)
        .shows::<AgreementView>("The agreement.")
        .refuses(&[VIEW])
}

fn leaving() -> Described {
    Described::new("leaving", "How far this node is that leaves", "")
        .tag(TAG)
        .shows::<Leave>("What it does, or waits for.")
        .refuses(&[VIEW, &[NotAMember, NotReady]])
}

fn leave() -> Described {
    let about = "The node hands over what it holds, and ends. Ask again to see how far it is.";
    Described::new("leave", "Have this node leave the cluster", about)
        .tag(TAG)
        .reads(
            "`force`: at once, handing nothing over.",
            [json_like(object().property("force", take::boolean()))],
        )
        .shows::<Leave>("It has left.")
        .answers(StatusCode::ACCEPTED, "It is leaving.", &[], [json::<Leave>()])
        .refuses(&[VIEW, FIELDS, &[NotAMember, LastMember, NobodyStays, NotReady, Stopped, Timeout]])
}

fn evict() -> Described {
    let about = "For a member that is down for good. More than half of all members must promise it, unless it is forced.";
    let body =
        object().property("member", take::string()).required("member").property("force", take::boolean());
    Described::new("evict", "Remove a member for ever", about)
        .tag(TAG)
        .reads("The member's name or id. `force`: ask nobody.", [json_like(body)])
        .shows::<Evicted>("It is removed.")
        .refuses(&[
            VIEW,
            FIELDS,
            &[NoSuchMember, NotAMember, LastMember, Oneself, MemberAnswers, NoMajority, NotReady, Timeout],
        ])
}

fn repairs() -> Described {
    Described::new("repairs", "What repair does, and did last", "")
        .tag(TAG)
        .shows::<Repairs>("Sessions, the newest first, and what holds them back.")
        .refuses(&[VIEW])
}

fn repair() -> Described {
    let body = object().property("peer", take::string()).required("peer");
    Described::new(
        "repair",
        "Compare with a member now",
        "Repair runs by itself; this begins a session at once.",
    )
    .tag(TAG)
    .reads("The member's name or id.", [json_like(body)])
    .answers(StatusCode::ACCEPTED, "It begins.", &[], [json::<RepairBegun>()])
    .refuses(&[VIEW, FIELDS, &[NoSuchMember, NotAPeer, MemberDown, NotReady, Stopped]])
}

fn drills() -> Described {
    Described::new("drills", "Which drills run", "").tag(TAG).shows::<Drills>("The drills.").refuses(&[VIEW])
}

fn drill() -> Described {
    let body = object().property("isolate", take::duration()).required("isolate");
    let about = "Cuts this node off from the others, and serves its clients meanwhile. Only where the node was started with \
                 `--allow-drills`.";
    Described::new("drill", "Practise a partition", about)
        .tag(TAG)
        .reads("For how long, 1 s to 10 min.", [json_like(body)])
        .answers(StatusCode::ACCEPTED, "It has begun.", &[], [json::<Drills>()])
        .refuses(&[VIEW, FIELDS, &[DrillsNotAllowed]])
}

fn tree(id: &str, summary: &str) -> Described {
    let about = "Counts and keyed hashes of a range and of its 16 parts, to compare members by: equal hashes mean equal data.";
    Described::new(id, summary, about)
        .tag(TAG)
        .shows::<api::TreeRange>("The range.")
        .refuses(&[VIEW, &[BadPath, NotReady, Stopped]])
}
