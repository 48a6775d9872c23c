//! Which keys nodes differ in now, and how that is said: what `diff` and `verify` share.
//!
//! Trees are walked from the root to what differs. While something is written, or a delete is being forgotten, they differ for
//! a moment although all is well: so what is found is looked at again, key by key, until it is equal or has stayed as it is
//! for some time.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use client::{Client, TreeRange};
use command::progress::StatusLine;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use model::hex::hex;
use model::{Key, ShownHash};
use serde::Serialize;

use super::endpoint::Remote;
use super::error::CliError;
use super::output::{self, Colour, Screen, TableCell, sanitize};

/// Between two looks at the same.
const PAUSE: Duration = Duration::from_millis(500);
/// Keys that are looked at at the same time.
const KEYS_AT_ONCE: usize = 16;

/// A node to be compared.
#[derive(Debug, Clone)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) remote: Remote,
}

/// A key that is not the same everywhere: the tags of what each node shows of it, in the order of the nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Difference {
    pub(crate) key: Key,
    pub(crate) shown: Vec<Vec<String>>,
}

/// What comparing came to.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Compared {
    /// The common root and how many entries it covers, where all roots were equal at one look.
    pub(crate) root: Option<(String, u64)>,
    /// What differs and stays so.
    pub(crate) differences: Vec<Difference>,
    /// Keys that were written again and again meanwhile, so that nobody can tell.
    moving: Vec<Key>,
}

/// A key that differed at the last look, and since when it looks like that.
struct Pending {
    difference: Difference,
    since: Instant,
}

/// Compares nodes of one cluster. What differs must have stayed as it is for `patience`.
///
/// # Errors
/// A node does not answer any more.
pub(crate) async fn compare(
    nodes: &[Node],
    patience: Duration,
    progress: &mut StatusLine,
) -> Result<Compared, CliError> {
    let began = Instant::now();
    let mut found = walk(nodes, progress).await?;
    // What is on its way arrives within this pause: most often there is nothing left to look at.
    while !found.keys.is_empty() && began.elapsed() < patience.min(2 * PAUSE) {
        tokio::time::sleep(PAUSE).await;
        found = walk(nodes, progress).await?;
    }
    if found.keys.is_empty() {
        return Ok(Compared { root: found.root, ..Compared::default() });
    }
    let mut pending = look(nodes, found.keys).await?;
    let looked = Instant::now();
    while !pending.is_empty() && looked.elapsed() < patience {
        tokio::time::sleep(PAUSE).await;
        let count = pending.len();
        progress.update(WHOLE, || format!("{count} keys differ; looking again whether they stay so"));
        let keys = pending.iter().map(|one| one.difference.key.clone()).collect();
        let now = look(nodes, keys).await?;
        pending = since_then(pending, now);
    }
    let (mut differences, mut moving) = (Vec::new(), Vec::new());
    for one in pending {
        // Written again within the second half: it is not known whether that has arrived.
        if one.since.duration_since(looked) > patience / 2 {
            moving.push(one.difference.key);
        } else {
            differences.push(one.difference);
        }
    }
    Ok(Compared { root: None, differences, moving })
}

/// The keys of which the nodes do not show the same now.
async fn look(nodes: &[Node], keys: Vec<Key>) -> Result<Vec<Pending>, CliError> {
    let one = |key: Key| async move {
        let mut shown = Vec::with_capacity(nodes.len());
        for node in nodes {
            shown.push(tags(&node.remote.client, &key).await.map_err(|error| of(node, error))?);
        }
        Ok::<_, CliError>(Difference { key, shown })
    };
    let all: Vec<Difference> = stream::iter(keys).map(one).buffered(KEYS_AT_ONCE).try_collect().await?;
    let since = Instant::now();
    let differs = |one: &Difference| one.shown.windows(2).any(|pair| pair.first() != pair.last());
    Ok(all.into_iter().filter(differs).map(|difference| Pending { difference, since }).collect())
}

/// The later look, where what has not changed keeps the time of the earlier one. Both are in the same order.
fn since_then(earlier: Vec<Pending>, mut later: Vec<Pending>) -> Vec<Pending> {
    let mut earlier = earlier.into_iter();
    for one in &mut later {
        let before = earlier.find(|before| before.difference.key == one.difference.key);
        if let Some(before) = before.filter(|before| before.difference == one.difference) {
            one.since = before.since;
        }
    }
    later
}

/// An error of one of several nodes, with its name.
pub(crate) fn of(node: &Node, error: CliError) -> CliError {
    let why = error.message().unwrap_or_default();
    CliError::Refused(format!("{} cannot be compared: {why}", super::output::sanitize(&node.name)))
}

// What was found by comparing, for people and for programs, and the exit code that follows.

/// The whole of `--json`.
#[derive(Debug, Serialize)]
pub(crate) struct Report {
    /// Whether every node was compared and all hold the same.
    equal: bool,
    /// The names of those that were compared.
    nodes: Vec<String>,
    /// The common root; null where they differ or something is being written.
    root: Option<String>,
    differences: Vec<Row>,
    /// Keys that were written all the time, and could not be compared.
    moving: Vec<String>,
    not_compared: Vec<Absent>,
}

/// A key that differs.
#[derive(Debug, Serialize)]
pub(crate) struct Row {
    key: String,
    /// What each node shows: the tags of the values, none where there is no value.
    etags: BTreeMap<String, Vec<String>>,
    #[serde(skip)]
    how: String,
}

/// A node that could not be compared.
#[derive(Debug, Serialize)]
pub(crate) struct Absent {
    pub(crate) name: String,
    pub(crate) why: String,
}

impl Report {
    pub(crate) fn new(nodes: &[Node], compared: Compared, not_compared: Vec<Absent>) -> Self {
        let Compared { root, differences, moving } = compared;
        let names: Vec<String> = nodes.iter().map(|node| node.name.clone()).collect();
        Self {
            equal: differences.is_empty() && moving.is_empty() && not_compared.is_empty(),
            root: root.map(|(root, _)| root),
            differences: differences.into_iter().map(|difference| row(&names, difference)).collect(),
            moving: moving.iter().map(model::Key::to_percent).collect(),
            not_compared,
            nodes: names,
        }
    }

    /// Prints it. The error is the exit code: 1 where something differs, 2 where that cannot be told.
    pub(crate) fn end(&self, json: bool) -> Result<(), CliError> {
        if json {
            output::print_json(self)?;
        } else {
            output::print(self.text(Screen::stdout()))?;
        }
        if !self.differences.is_empty() {
            return Err(CliError::Differs);
        }
        if !self.not_compared.is_empty() {
            let absent =
                self.not_compared.iter().map(|absent| format!("{}: {}", sanitize(&absent.name), absent.why));
            let absent: Vec<String> = absent.collect();
            return Err(CliError::Refused(format!(
                "not every member could be compared: {}",
                absent.join("; ")
            )));
        }
        if !self.moving.is_empty() {
            let count = self.moving.len();
            return Err(CliError::Refused(format!(
                "{count} keys are written all the time, and could not be compared; try again when they rest"
            )));
        }
        Ok(())
    }

    fn text(&self, screen: Screen) -> String {
        let names: Vec<String> = self.nodes.iter().map(|name| sanitize(name)).collect();
        let names = names.join(", ");
        if self.differences.is_empty() {
            let root = self.root.as_ref().map_or_else(String::new, |root| format!(", by root {root}"));
            let line = match (self.nodes.len(), self.moving.is_empty()) {
                (0, _) => "nothing was compared".to_owned(),
                (1, _) => format!("{names} alone was compared"),
                (_, true) => format!("{names} hold the same{root}"),
                (_, false) => format!("{names} hold the same but for what is being written"),
            };
            return format!(
                "{}\n",
                screen.paint(if self.equal { Colour::Green } else { Colour::Yellow }, &line)
            );
        }
        let cells =
            |row: &Row| vec![TableCell::plain(sanitize(&row.key)), TableCell::plain(sanitize(&row.how))];
        let table = screen.table(&["key", "value"], self.differences.iter().map(cells).collect());
        let count = self.differences.len();
        let line = match count {
            1 => format!("1 key differs between {names}"),
            _ => format!("{count} keys differ between {names}"),
        };
        format!("{table}{}\n", screen.paint(Colour::Red, &line))
    }
}

fn row(names: &[String], difference: Difference) -> Row {
    let Difference { key, shown } = difference;
    let has = |(_, tags): &(&String, &Vec<String>)| !tags.is_empty();
    let (with, without): (Vec<_>, Vec<_>) = names.iter().zip(&shown).partition(has);
    let list = |some: &[(&String, &Vec<String>)]| {
        some.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(", ")
    };
    let alike = with.iter().all(|(_, tags)| with.first().is_some_and(|(_, first)| first == tags));
    let how = match (without.is_empty(), alike) {
        (false, true) => format!("only at {}", list(&with)),
        (false, false) => format!("none at {}, not the same at {}", list(&without), list(&with)),
        _ => "not the same".to_owned(),
    };
    Row { key: key.to_percent(), etags: names.iter().cloned().zip(shown).collect(), how }
}

// From the roots down to the keys that differ, range by range.

/// Ranges that are asked for at the same time, of each node.
const RANGES_AT_ONCE: usize = 8;
/// All of the data, for a progress bar: a range of eight digits is 1.
pub(crate) const WHOLE: u64 = 1 << 32;

/// What a walk came to.
#[derive(Debug, Default)]
pub(crate) struct Found {
    /// Root and number of entries, where they are the same everywhere.
    root: Option<(String, u64)>,
    /// Keys whose entries differ in anything, in token order of their ranges.
    keys: Vec<Key>,
}

/// What becomes of one range.
enum Range {
    Same,
    /// Look at these parts of it.
    Parts(Vec<String>),
    Keys(Vec<Key>),
}

/// Looks where the nodes differ.
async fn walk(nodes: &[Node], progress: &mut StatusLine) -> Result<Found, CliError> {
    let mut found = Found::default();
    let root = ask(nodes, "").await?;
    if let [first, rest @ ..] = root.as_slice()
        && rest.iter().all(|other| (other.hash, other.count) == (first.hash, first.count))
    {
        found.root = Some((hex(&first.hash), first.count));
        return Ok(found);
    }
    let mut open = match judge("", &root) {
        Range::Parts(parts) => parts,
        Range::Keys(keys) => {
            found.keys = keys;
            return Ok(found);
        }
        Range::Same => return Ok(found),
    };
    let mut done = WHOLE - open.iter().map(|path| size(path)).sum::<u64>();
    while !open.is_empty() {
        let mut next = Vec::new();
        let mut ranges = stream::iter(open)
            .map(|path| async move { ask(nodes, &path).await.map(|ranges| (judge(&path, &ranges), path)) })
            .buffered(RANGES_AT_ONCE);
        while let Some(range) = ranges.next().await {
            let (range, path) = range?;
            done += size(&path);
            match range {
                Range::Same => {}
                Range::Keys(keys) => found.keys.extend(keys),
                Range::Parts(parts) => {
                    done -= parts.iter().map(|path| size(path)).sum::<u64>().min(done);
                    next.extend(parts);
                }
            }
            let count = found.keys.len();
            progress.update(done, || format!("compared {}%, {count} keys differ", done * 100 / WHOLE));
        }
        drop(ranges);
        open = next;
    }
    Ok(found)
}

/// How much of all there is a range is.
fn size(path: &str) -> u64 {
    WHOLE.checked_shr(4 * path.len() as u32).unwrap_or(0)
}

/// The tags of all values that the node shows under a key, in order; none where it shows none.
async fn tags(client: &Client, key: &Key) -> Result<Vec<String>, CliError> {
    let headed = client.head(key).await?;
    match headed.head {
        None => Ok(Vec::new()),
        Some(head) if headed.siblings < 2 => Ok(vec![head.etag]),
        Some(_) => {
            let all = client.get_siblings(key).await?;
            Ok(all.siblings.into_iter().map(|sibling| sibling.etag).collect())
        }
    }
}

async fn ask(nodes: &[Node], path: &str) -> Result<Vec<TreeRange>, CliError> {
    let one = |node| async move { Node::tree(node, path).await };
    try_join_all(nodes.iter().map(one)).await
}

impl Node {
    async fn tree(&self, path: &str) -> Result<TreeRange, CliError> {
        self.remote.client.tree(path).await.map_err(|error| of(self, error.into()))
    }
}

/// What the nodes' answers about one range come to. They are of nearly, not of exactly the same instant.
fn judge(path: &str, ranges: &[TreeRange]) -> Range {
    let Some((first, rest)) = ranges.split_first() else { return Range::Same };
    if rest.iter().all(|other| other.hash == first.hash) {
        return Range::Same;
    }
    // Where one has too many to name, all can tell of smaller ranges, down to single tokens.
    let all: Option<Vec<_>> = ranges.iter().map(|range| range.entries.as_ref()).collect();
    if let Some(all) = all {
        let mut seen: BTreeMap<&Key, Vec<ShownHash>> = BTreeMap::new();
        all.iter().copied().flatten().for_each(|entry| seen.entry(&entry.key).or_default().push(entry.hash));
        let differs = |hashes: &Vec<ShownHash>| {
            hashes.len() < ranges.len() || hashes.iter().any(|hash| Some(hash) != hashes.first())
        };
        return Range::Keys(
            seen.into_iter().filter(|(_, hashes)| differs(hashes)).map(|(key, _)| key.clone()).collect(),
        );
    }
    let parts = first.parts.iter().enumerate().filter(|(digit, part)| {
        rest.iter().any(|other| other.parts.get(*digit).is_none_or(|other| other.hash != part.hash))
    });
    Range::Parts(parts.map(|(digit, _)| format!("{path}{digit:x}")).collect())
}

#[cfg(test)]
mod tests {
    use client::{TreeEntry, TreePart};
    use model::{ClusterId, Key, NodeId};

    use super::*;

    #[test]
    fn who_has_what() {
        let names = ["n1", "n2", "n3"].map(str::to_owned);
        let how = |shown: [&[&str]; 3]| {
            let shown = shown.iter().map(|tags| tags.iter().map(|tag| (*tag).to_owned()).collect()).collect();
            row(&names, Difference { key: Key::new("k").unwrap(), shown }).how
        };
        assert_eq!(how([&["a"], &["a"], &[]]), "only at n1, n2");
        assert_eq!(how([&["a"], &["b"], &[]]), "none at n3, not the same at n1, n2");
        assert_eq!(how([&["a"], &["a"], &["a", "b"]]), "not the same");
    }

    fn range(parts: [u8; 16], entries: Option<&[(&'static str, u8)]>) -> TreeRange {
        let entry =
            |(key, hash): &(&'static str, u8)| TreeEntry { key: Key::new(*key).unwrap(), hash: [*hash; 16] };
        TreeRange {
            cluster: ClusterId([0; 16]),
            node_id: NodeId(1),
            node: "n".into(),
            path: "a".into(),
            count: 1,
            hash: parts.iter().fold([0; 16], |sum, part| sum.map(|byte| byte ^ part.wrapping_mul(31))),
            parts: parts.iter().map(|hash| TreePart { count: 1, hash: [*hash; 16] }).collect(),
            entries: entries.map(|entries| entries.iter().map(entry).collect()),
        }
    }

    #[test]
    fn parts_are_looked_at_until_all_can_name_their_entries() {
        let (mut one, mut other) = ([0; 16], [0; 16]);
        (one[3], other[15]) = (1, 2);
        let few: &[_] = &[("same", 1), ("here", 2), ("other", 3)];
        match judge("a", &[range(one, Some(few)), range(other, None)]) {
            Range::Parts(parts) => assert_eq!(parts, ["a3", "af"]),
            _ => panic!("one has too many"),
        }
        match judge("a", &[range(one, Some(few)), range(other, Some(&[("same", 1), ("other", 4)]))]) {
            Range::Keys(keys) => assert_eq!(keys, [Key::new("here").unwrap(), Key::new("other").unwrap()]),
            _ => panic!("both name them"),
        }
        assert!(matches!(judge("a", &[range(one, None), range(one, None)]), Range::Same));
    }
}
