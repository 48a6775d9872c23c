//! Finds and reports the keys that differ between nodes, for `diff` and `verify`.
//!
//! The comparison descends the nodes' Merkle trees from the root to the differing keys. Each subtree covers a
//! range of *tokens* (key hashes), and its *path* is the hex prefix that those tokens share.
//!
//! Healthy nodes differ briefly while a write propagates or a tombstone is garbage-collected. Each differing
//! key is therefore rechecked until it is equal on all nodes, or until the *settle time* has passed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use client::{Client, TreeRange};
use command::error::CliError;
use command::output::{self, Colour, Screen, TableCell, sanitize};
use command::progress::StatusLine;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use model::hex::hex;
use model::{Key, NodeId, ShownHash};
use serde::Serialize;

use crate::endpoint::RemoteClient;

/// The interval between rechecks of a difference.
const RECHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of keys that are checked concurrently.
const KEY_CONCURRENCY: usize = 16;

#[derive(Debug, Clone)]
pub(crate) struct ComparedNode {
    pub(crate) name: String,
    pub(crate) remote: RemoteClient,
}

/// A key that differs between nodes. `etags` has the ETags of the key's siblings on each node, in node order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyDifference {
    pub(crate) key: Key,
    pub(crate) etags: Vec<Vec<String>>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Comparison {
    /// The root hash and the entry count, if all nodes returned the same root in one round of requests.
    pub(crate) root: Option<(String, u64)>,
    /// The differences that persisted.
    pub(crate) differences: Vec<KeyDifference>,
    /// The keys that kept changing during the comparison. It is unknown whether they really differ.
    unstable_keys: Vec<Key>,
}

/// A key that differed at the last check.
struct PendingDifference {
    difference: KeyDifference,
    /// When the key's current ETags were first observed.
    unchanged_since: Instant,
}

/// Compares nodes of one cluster, and reports the differences that persist for `settle_time`. Fails if a node
/// stops responding.
pub(crate) async fn compare(
    nodes: &[ComparedNode],
    settle_time: Duration,
    progress: &mut StatusLine,
) -> Result<Comparison, CliError> {
    let started_at = Instant::now();
    let mut tree_diff = diff_trees(nodes, progress).await?;
    // If the trees differ, wait briefly and compare them again. Writes that were in flight have usually
    // arrived by then, so no keys need to be checked individually.
    while !tree_diff.keys.is_empty() && started_at.elapsed() < settle_time.min(2 * RECHECK_INTERVAL) {
        tokio::time::sleep(RECHECK_INTERVAL).await;
        tree_diff = diff_trees(nodes, progress).await?;
    }
    if tree_diff.keys.is_empty() {
        return Ok(Comparison { root: tree_diff.root, ..Comparison::default() });
    }
    let mut pending = check_keys(nodes, tree_diff.keys).await?;
    let first_check_at = Instant::now();
    while !pending.is_empty() && first_check_at.elapsed() < settle_time {
        tokio::time::sleep(RECHECK_INTERVAL).await;
        let count = pending.len();
        progress.update(PROGRESS_TOTAL, || {
            format!("{count} keys differ; checking whether the differences persist")
        });
        let keys = pending.iter().map(|item| item.difference.key.clone()).collect();
        let latest = check_keys(nodes, keys).await?;
        pending = carry_over_timestamps(pending, latest);
    }
    let (mut differences, mut unstable_keys) = (Vec::new(), Vec::new());
    for item in pending {
        // A key that changed in the second half of `settle_time` may still have a write in flight.
        if item.unchanged_since.duration_since(first_check_at) > settle_time / 2 {
            unstable_keys.push(item.difference.key);
        } else {
            differences.push(item.difference);
        }
    }
    Ok(Comparison { root: None, differences, unstable_keys })
}

/// Fetches the ETags of `keys` from every node, and returns the keys whose ETags differ.
async fn check_keys(nodes: &[ComparedNode], keys: Vec<Key>) -> Result<Vec<PendingDifference>, CliError> {
    let fetch_key = |key: Key| async move {
        let mut etags = Vec::with_capacity(nodes.len());
        for node in nodes {
            etags
                .push(fetch_etags(&node.remote.client, &key).await.map_err(|error| node_error(node, error))?);
        }
        Ok::<_, CliError>(KeyDifference { key, etags })
    };
    let fetched: Vec<KeyDifference> =
        stream::iter(keys).map(fetch_key).buffered(KEY_CONCURRENCY).try_collect().await?;
    let unchanged_since = Instant::now();
    let differs =
        |difference: &KeyDifference| difference.etags.windows(2).any(|pair| pair.first() != pair.last());
    Ok(fetched
        .into_iter()
        .filter(differs)
        .map(|difference| PendingDifference { difference, unchanged_since })
        .collect())
}

/// Returns `later`, with `unchanged_since` copied from `earlier` for each unchanged difference. Both lists
/// must be in the same order.
fn carry_over_timestamps(
    earlier: Vec<PendingDifference>,
    mut later: Vec<PendingDifference>,
) -> Vec<PendingDifference> {
    let mut earlier = earlier.into_iter();
    for item in &mut later {
        let previous = earlier.find(|previous| previous.difference.key == item.difference.key);
        if let Some(previous) = previous.filter(|previous| previous.difference == item.difference) {
            item.unchanged_since = previous.unchanged_since;
        }
    }
    later
}

/// Returns `name`, followed by the node's ID if one of `others` has the same name. The names of followers need
/// not be unique, and the report is keyed by name.
pub(crate) fn unique_name(name: &str, id: NodeId, others: &[ComparedNode]) -> String {
    if others.iter().any(|other| other.name == name) { format!("{name} ({id})") } else { name.to_owned() }
}

/// Prefixes `error` with the name of the node that it came from.
pub(crate) fn node_error(node: &ComparedNode, error: CliError) -> CliError {
    let reason = error.message().unwrap_or_default();
    CliError::Refused(format!("{} cannot be compared: {reason}", sanitize(&node.name)))
}

/// The output of `diff --json` and `verify --json`.
#[derive(Debug, Serialize)]
pub(crate) struct ComparisonReport {
    /// Whether every node was compared, and no key differs or kept changing.
    equal: bool,
    /// The names of the compared nodes.
    nodes: Vec<String>,
    /// The common root, or null if the nodes differ or writes were in flight.
    root: Option<String>,
    differences: Vec<DifferenceRow>,
    /// The keys that kept changing and could not be compared.
    #[serde(rename = "moving")]
    unstable_keys: Vec<String>,
    not_compared: Vec<SkippedNode>,
}

#[derive(Debug, Serialize)]
pub(crate) struct DifferenceRow {
    key: String,
    /// The ETags of the key's siblings, by node name. The list is empty for a node that has no value.
    etags: BTreeMap<String, Vec<String>>,
    #[serde(skip)]
    description: String,
}

/// A node that could not be compared.
#[derive(Debug, Serialize)]
pub(crate) struct SkippedNode {
    pub(crate) name: String,
    #[serde(rename = "why")]
    pub(crate) reason: String,
}

impl ComparisonReport {
    pub(crate) fn new(
        nodes: &[ComparedNode],
        comparison: Comparison,
        not_compared: Vec<SkippedNode>,
    ) -> Self {
        let Comparison { root, differences, unstable_keys } = comparison;
        let names: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
        Self {
            equal: differences.is_empty() && unstable_keys.is_empty() && not_compared.is_empty(),
            root: root.map(|(root, _)| root),
            differences: differences.into_iter().map(|difference| build_row(&names, difference)).collect(),
            unstable_keys: unstable_keys.iter().map(model::Key::to_percent).collect(),
            not_compared,
            nodes: names,
        }
    }

    /// Prints the report, and returns an error unless the nodes are equal. The error sets the exit code: 1 if
    /// keys differ (`CliError::CheckFailed`), or 2 if the comparison is inconclusive (`CliError::Refused`).
    pub(crate) fn print_and_require_equal(&self, json: bool) -> Result<(), CliError> {
        if json {
            output::print_json(self)?;
        } else {
            output::print(self.render(Screen::stdout()))?;
        }
        if !self.differences.is_empty() {
            return Err(CliError::CheckFailed);
        }
        if !self.not_compared.is_empty() {
            let skipped = self
                .not_compared
                .iter()
                .map(|skipped| format!("{}: {}", sanitize(&skipped.name), skipped.reason));
            let skipped: Vec<String> = skipped.collect();
            return Err(CliError::Refused(format!(
                "not every member could be compared: {}",
                skipped.join("; ")
            )));
        }
        if !self.unstable_keys.is_empty() {
            let count = self.unstable_keys.len();
            return Err(CliError::Refused(format!(
                "{count} keys kept changing and could not be compared; try again when they are not being written"
            )));
        }
        Ok(())
    }

    fn render(&self, screen: Screen) -> String {
        let names: Vec<String> = self.nodes.iter().map(|name| sanitize(name)).collect();
        let names = names.join(", ");
        if self.differences.is_empty() {
            let root = self.root.as_ref().map_or_else(String::new, |root| format!(", with root {root}"));
            let line = match (self.nodes.len(), self.unstable_keys.is_empty()) {
                (0, _) => "nothing was compared".to_owned(),
                (1, _) => format!("only {names} was compared"),
                (_, true) => format!("{names} hold the same data{root}"),
                (_, false) => format!("{names} hold the same data, except for keys that are being written"),
            };
            return format!(
                "{}\n",
                screen.paint(if self.equal { Colour::Green } else { Colour::Yellow }, &line)
            );
        }
        let cells = |row: &DifferenceRow| {
            vec![TableCell::plain(sanitize(&row.key)), TableCell::plain(sanitize(&row.description))]
        };
        let table = screen
            .table(&["key", "value"], self.differences.iter().take(TABLE_ROWS_MAX).map(cells).collect());
        let count = self.differences.len();
        let line = match count {
            1 => format!("1 key differs between {names}"),
            ..=TABLE_ROWS_MAX => format!("{count} keys differ between {names}"),
            _ => format!("{count} keys differ between {names}; --json lists all of them"),
        };
        format!("{table}{}\n", screen.paint(Colour::Red, &line))
    }
}

const TABLE_ROWS_MAX: usize = 100;

fn build_row(names: &[String], difference: KeyDifference) -> DifferenceRow {
    let KeyDifference { key, etags } = difference;
    let has_value = |(_, node_etags): &(&String, &Vec<String>)| !node_etags.is_empty();
    let (nodes_with_value, nodes_without_value): (Vec<_>, Vec<_>) =
        names.iter().zip(&etags).partition(has_value);
    let join_names = |subset: &[(&String, &Vec<String>)]| {
        subset.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ")
    };
    let values_match = nodes_with_value
        .iter()
        .all(|(_, node_etags)| nodes_with_value.first().is_some_and(|(_, first)| first == node_etags));
    let description = match (nodes_without_value.is_empty(), values_match) {
        (false, true) => format!("only on {}", join_names(&nodes_with_value)),
        (false, false) => {
            format!(
                "missing on {}, different on {}",
                join_names(&nodes_without_value),
                join_names(&nodes_with_value)
            )
        }
        _ => "different".to_owned(),
    };
    DifferenceRow { key: key.to_percent(), etags: names.iter().cloned().zip(etags).collect(), description }
}

/// The maximum number of concurrent range requests to each node.
const RANGE_CONCURRENCY: usize = 8;
/// The length of the progress bar, in units. The bar stands for the whole token space, and a range whose path
/// has eight hex digits counts as one unit.
pub(crate) const PROGRESS_TOTAL: u64 = 1 << 32;

/// The result of one descent through the Merkle trees.
#[derive(Debug, Default)]
pub(crate) struct TreeDiff {
    /// The root hash and the entry count, if they are equal on all nodes.
    root: Option<(String, u64)>,
    /// The keys whose entries differ in any way.
    keys: Vec<Key>,
}

/// The result of comparing one token range.
enum RangeDiff {
    Equal,
    /// The paths of the differing subranges, which must be compared next.
    Subranges(Vec<String>),
    Keys(Vec<Key>),
}

/// Descends the nodes' Merkle trees breadth-first and collects the keys that differ.
async fn diff_trees(nodes: &[ComparedNode], progress: &mut StatusLine) -> Result<TreeDiff, CliError> {
    let mut tree_diff = TreeDiff::default();
    // The empty path selects the root.
    let root_ranges = fetch_ranges(nodes, "").await?;
    if let [first, rest @ ..] = root_ranges.as_slice()
        && rest.iter().all(|other| (other.hash, other.count) == (first.hash, first.count))
    {
        tree_diff.root = Some((hex(&first.hash), first.count));
        return Ok(tree_diff);
    }
    let mut frontier = match diff_range("", &root_ranges) {
        RangeDiff::Subranges(subranges) => subranges,
        RangeDiff::Keys(keys) => {
            tree_diff.keys = keys;
            return Ok(tree_diff);
        }
        RangeDiff::Equal => return Ok(tree_diff),
    };
    let mut completed_units = PROGRESS_TOTAL - frontier.iter().map(|path| range_size(path)).sum::<u64>();
    while !frontier.is_empty() {
        let mut next_level = Vec::new();
        let mut range_diffs = stream::iter(frontier)
            .map(|path| async move {
                fetch_ranges(nodes, &path).await.map(|ranges| (diff_range(&path, &ranges), path))
            })
            .buffered(RANGE_CONCURRENCY);
        while let Some(result) = range_diffs.next().await {
            let (range_diff, path) = result?;
            completed_units += range_size(&path);
            match range_diff {
                RangeDiff::Equal => {}
                RangeDiff::Keys(keys) => tree_diff.keys.extend(keys),
                RangeDiff::Subranges(subranges) => {
                    // The differing subranges are not complete yet, so do not count them.
                    completed_units -=
                        subranges.iter().map(|path| range_size(path)).sum::<u64>().min(completed_units);
                    next_level.extend(subranges);
                }
            }
            let count = tree_diff.keys.len();
            progress.update(completed_units, || {
                format!("compared {}%, {count} keys differ", completed_units * 100 / PROGRESS_TOTAL)
            });
        }
        drop(range_diffs);
        frontier = next_level;
    }
    Ok(tree_diff)
}

/// Returns the size of the range at `path`, in the units of `PROGRESS_TOTAL`.
fn range_size(path: &str) -> u64 {
    // Each hex digit of the path is 4 bits.
    PROGRESS_TOTAL.checked_shr(4 * path.len() as u32).unwrap_or(0)
}

/// Returns the ETags of all siblings of `key` in order, or an empty list if the key has no value.
async fn fetch_etags(client: &Client, key: &Key) -> Result<Vec<String>, CliError> {
    let response = client.head(key).await?;
    match response.head {
        None => Ok(Vec::new()),
        Some(head) if response.siblings < 2 => Ok(vec![head.etag]),
        Some(_) => {
            let response = client.get_siblings(key).await?;
            Ok(response.siblings.into_iter().map(|sibling| sibling.etag).collect())
        }
    }
}

async fn fetch_ranges(nodes: &[ComparedNode], path: &str) -> Result<Vec<TreeRange>, CliError> {
    let fetch = |node| async move { ComparedNode::fetch_range(node, path).await };
    try_join_all(nodes.iter().map(fetch)).await
}

impl ComparedNode {
    async fn fetch_range(&self, path: &str) -> Result<TreeRange, CliError> {
        self.remote.client.tree(path).await.map_err(|error| node_error(self, error.into()))
    }
}

/// Compares the nodes' responses for one range. The responses are from slightly different points in time.
fn diff_range(path: &str, ranges: &[TreeRange]) -> RangeDiff {
    let Some((first, rest)) = ranges.split_first() else { return RangeDiff::Equal };
    if rest.iter().all(|other| other.hash == first.hash) {
        return RangeDiff::Equal;
    }
    // A node lists a range's entries only if there are few enough. If any node omits them, descend into the
    // subranges, down to single tokens if necessary.
    let entry_lists: Option<Vec<_>> = ranges.iter().map(|range| range.entries.as_ref()).collect();
    if let Some(entry_lists) = entry_lists {
        let mut hashes_by_key: BTreeMap<&Key, Vec<ShownHash>> = BTreeMap::new();
        entry_lists
            .iter()
            .copied()
            .flatten()
            .for_each(|entry| hashes_by_key.entry(&entry.key).or_default().push(entry.hash));
        let differs = |hashes: &Vec<ShownHash>| {
            hashes.len() < ranges.len() || hashes.iter().any(|hash| Some(hash) != hashes.first())
        };
        return RangeDiff::Keys(
            hashes_by_key
                .into_iter()
                .filter(|(_, hashes)| differs(hashes))
                .map(|(key, _)| key.clone())
                .collect(),
        );
    }
    // `parts` are the 16 subranges, one for each possible next hex digit of the path.
    let differing_subranges = first.parts.iter().enumerate().filter(|(digit, subrange)| {
        rest.iter().any(|other| other.parts.get(*digit).is_none_or(|other| other.hash != subrange.hash))
    });
    RangeDiff::Subranges(differing_subranges.map(|(digit, _)| format!("{path}{digit:x}")).collect())
}

#[cfg(test)]
mod tests {
    use client::{TreeEntry, TreePart};
    use model::{ClusterId, Key, NodeId};

    use super::*;

    #[test]
    fn description_lists_nodes_that_have_or_lack_the_value() {
        let names = ["n1", "n2", "n3"].map(str::to_owned);
        let describe = |etags: [&[&str]; 3]| {
            let etags = etags.iter().map(|tags| tags.iter().map(|tag| (*tag).to_owned()).collect()).collect();
            build_row(&names, KeyDifference { key: Key::new("k").unwrap(), etags }).description
        };
        assert_eq!(describe([&["a"], &["a"], &[]]), "only on n1, n2");
        assert_eq!(describe([&["a"], &["b"], &[]]), "missing on n3, different on n1, n2");
        assert_eq!(describe([&["a"], &["a"], &["a", "b"]]), "different");
    }

    fn tree_range(subrange_hashes: [u8; 16], entries: Option<&[(&'static str, u8)]>) -> TreeRange {
        let entry =
            |(key, hash): &(&'static str, u8)| TreeEntry { key: Key::new(*key).unwrap(), hash: [*hash; 16] };
        TreeRange {
            cluster: ClusterId([0; 16]),
            node_id: NodeId(1),
            node: "n".into(),
            path: "a".into(),
            count: 1,
            hash: subrange_hashes
                .iter()
                .fold([0; 16], |sum, part| sum.map(|byte| byte ^ part.wrapping_mul(31))),
            parts: subrange_hashes.iter().map(|hash| TreePart { count: 1, hash: [*hash; 16] }).collect(),
            entries: entries.map(|entries| entries.iter().map(entry).collect()),
        }
    }

    #[test]
    fn descends_until_all_nodes_list_entries() {
        let (mut left, mut right) = ([0; 16], [0; 16]);
        (left[3], right[15]) = (1, 2);
        let entries: &[_] = &[("same", 1), ("here", 2), ("other", 3)];
        match diff_range("a", &[tree_range(left, Some(entries)), tree_range(right, None)]) {
            RangeDiff::Subranges(subranges) => assert_eq!(subranges, ["a3", "af"]),
            _ => panic!("expected subranges, because one node omitted its entries"),
        }
        match diff_range(
            "a",
            &[tree_range(left, Some(entries)), tree_range(right, Some(&[("same", 1), ("other", 4)]))],
        ) {
            RangeDiff::Keys(keys) => {
                assert_eq!(keys, [Key::new("here").unwrap(), Key::new("other").unwrap()])
            }
            _ => panic!("expected keys, because both nodes listed their entries"),
        }
        assert!(matches!(
            diff_range("a", &[tree_range(left, None), tree_range(left, None)]),
            RangeDiff::Equal
        ));
    }
}
