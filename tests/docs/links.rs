//! Checks the links between pages, and that the index, `docs/README.md`, lists every page.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The directories that contain Markdown pages.
const PAGE_DIRS: [&str; 9] = [
    "",
    "benches/",
    "docs/",
    "docs/start/",
    "docs/build/",
    "docs/operate/",
    "docs/reference/",
    "docs/internals/",
    "fuzz/",
];

/// Returns the paths of all pages, relative to the repository root.
pub fn all_pages(root: &Path) -> Vec<String> {
    let pages_in = |dir: &str| -> BTreeSet<String> {
        let files = fs::read_dir(root.join(dir)).unwrap().map(|entry| entry.unwrap().file_name());
        let pages = files.map(|name| name.into_string().unwrap()).filter(|name| name.ends_with(".md"));
        pages.map(|name| format!("{dir}{name}")).collect()
    };
    PAGE_DIRS.into_iter().flat_map(pages_in).collect()
}

/// Returns an error message for each broken link, and for each page in `docs/` that the index does not list.
pub fn find_broken(root: &Path) -> Vec<String> {
    let pages = all_pages(root);
    let mut errors = Vec::new();
    for page in &pages {
        let text = fs::read_to_string(root.join(page)).unwrap();
        for target in link_targets(&text) {
            let (file, anchor) = target.split_once('#').unwrap_or((&target, ""));
            let path =
                if file.is_empty() { root.join(page) } else { root.join(page).parent().unwrap().join(file) };
            let exists = if anchor.is_empty() { path.exists() } else { anchors(&path).contains(anchor) };
            if !exists {
                errors.push(format!("{page} links to {target}, which does not exist"));
            }
        }
    }
    let index = fs::read_to_string(root.join("docs/README.md")).unwrap();
    let listed: BTreeSet<String> = link_targets(&index).into_iter().collect();
    let manual = pages.iter().filter_map(|page| page.strip_prefix("docs/"));
    let missing = manual.filter(|page| *page != "README.md" && !listed.contains(*page));
    errors.extend(missing.map(|page| format!("docs/README.md does not list {page}")));
    errors
}

/// Returns the targets of a page's local links, ignoring code blocks.
fn link_targets(text: &str) -> Vec<String> {
    let mut links = Vec::new();
    let mut in_code = false;
    for line in text.lines() {
        if line.trim_start().starts_with("```") {
            in_code = !in_code;
        }
        let parts = if in_code { Vec::new() } else { line.split("](").skip(1).collect() };
        let candidates =
            parts.into_iter().filter_map(|part: &str| part.split_once(')').map(|(target, _)| target));
        links.extend(candidates.filter(|target| !target.contains("://")).map(str::to_owned));
    }
    links
}

/// Returns the anchors that GitHub generates for a page's headings.
fn anchors(page: &Path) -> BTreeSet<String> {
    let text = fs::read_to_string(page).unwrap_or_default();
    let mut in_code = false;
    let mut slugs = BTreeSet::new();
    for line in text.lines() {
        if line.starts_with("```") {
            in_code = !in_code;
        }
        let Some(title) = line.strip_prefix('#').filter(|_| !in_code) else { continue };
        let title = title.trim_start_matches('#').trim().to_lowercase();
        let slug_chars = title.chars().filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
        slugs.insert(slug_chars.map(|c| if c == ' ' { '-' } else { c }).collect());
    }
    slugs
}

#[test]
fn extracts_local_links_outside_code_blocks() {
    let text = "see [a](b.md#c), [d](https://e) and\n```\n[f](g)\n```\n![h](i.svg)";
    assert_eq!(link_targets(text), ["b.md#c", "i.svg"]);
}
