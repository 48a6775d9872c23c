//! Finds a node by the name or ID that a user typed. The command line and the server share this function, so
//! that both always choose the same node.

use model::NodeId;

/// Returns the candidate with the given ID, or else the first one with the given name. The ID takes
/// precedence, because a node's name may look like the ID of another node.
pub fn find_node<T>(
    candidates: impl IntoIterator<Item = T>,
    name_or_id: &str,
    id_and_name: impl Fn(&T) -> (NodeId, &str),
) -> Option<T> {
    let id: Option<NodeId> = name_or_id.parse().ok();
    let mut name_match = None;
    for candidate in candidates {
        let (candidate_id, candidate_name) = id_and_name(&candidate);
        if Some(candidate_id) == id {
            return Some(candidate);
        }
        if candidate_name == name_or_id && name_match.is_none() {
            name_match = Some(candidate);
        }
    }
    name_match
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_match_takes_precedence_over_name_match() {
        let nodes =
            [(NodeId(1), "n1"), (NodeId(4), "0000000000000003"), (NodeId(3), "n3"), (NodeId(5), "n3")];
        let lookup =
            |name_or_id: &str| find_node(nodes, name_or_id, |(id, name)| (*id, name)).map(|(id, _)| id.0);
        assert_eq!(lookup("0000000000000003"), Some(3));
        assert_eq!((lookup("n3"), lookup("n1"), lookup("n9")), (Some(3), Some(1), None));
        assert_eq!(lookup("0000000000000009"), None);
    }
}
