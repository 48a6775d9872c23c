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
            if !exists(&path, anchor) {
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
pub fn link_targets(text: &str) -> Vec<String> {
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

/// Returns whether a file exists, and has the anchor unless that is empty.
pub fn exists(path: &Path, anchor: &str) -> bool {
    if anchor.is_empty() {
        return path.exists();
    }
    fs::read_to_string(path).is_ok_and(|text| !section(&text, anchor).is_empty())
}

/// Returns the section with this anchor, including its heading and subsections, or an empty string.
pub fn section(text: &str, anchor: &str) -> String {
    let (mut in_code, mut section_level, mut lines) = (false, None, Vec::new());
    for line in text.lines() {
        in_code ^= line.starts_with("```");
        let title = line.trim_start_matches('#');
        let level = line.len() - title.len();
        if level > 0 && !in_code {
            match section_level {
                Some(section_level) if level <= section_level => break,
                None if slug(title) == anchor => section_level = Some(level),
                _ => {}
            }
        }
        if section_level.is_some() {
            lines.push(line);
        }
    }
    lines.join("\n")
}

/// Returns the anchor that GitHub generates for a heading.
fn slug(title: &str) -> String {
    let title = title.trim().to_lowercase().replace(' ', "-");
    title.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect()
}

#[test]
fn section_ends_at_the_next_heading_of_its_level() {
    let wanted = "## Why, then?\n```\n# comment\n```\n### Detail\ntext";
    let page = format!("# Page\n{wanted}\n## Next\nother");
    assert_eq!(section(&page, "why-then"), wanted);
    assert_eq!(section(&page, "comment"), "");
}

#[test]
fn extracts_local_links_outside_code_blocks() {
    let text = "see [a](b.md#c), [d](https://e) and\n```\n[f](g)\n```\n![h](i.svg)";
    assert_eq!(link_targets(text), ["b.md#c", "i.svg"]);
}
