//! The patterns of `import --dir --exclude`.

use std::path::Path;
use std::str::FromStr;

use glob::{MatchOptions, Pattern, PatternError};

/// A glob. As in `.gitignore`, it matches a name at any depth, unless it has a slash before its end.
#[derive(Debug, Clone)]
pub(crate) struct Exclusion {
    pattern: Pattern,
    is_for_directories: bool,
}

impl FromStr for Exclusion {
    type Err = PatternError;

    fn from_str(text: &str) -> Result<Self, PatternError> {
        let glob = text.trim_end_matches('/');
        let pattern = match glob.contains('/') {
            true => Pattern::new(glob.trim_start_matches("./").trim_start_matches('/')),
            false => Pattern::new(&format!("**/{glob}")),
        };
        Ok(Self { pattern: pattern?, is_for_directories: text.ends_with('/') })
    }
}

/// Returns whether a pattern matches the relative `path`, or one of the directories above it.
pub(super) fn is_excluded(exclusions: &[Exclusion], path: &Path, is_directory: bool) -> bool {
    let options = MatchOptions { require_literal_separator: true, ..MatchOptions::new() };
    exclusions.iter().any(|exclusion| {
        path.ancestors()
            .skip(usize::from(exclusion.is_for_directories && !is_directory))
            .filter(|path| !path.as_os_str().is_empty())
            .any(|path| exclusion.pattern.matches_with(&path.to_string_lossy(), options))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_match_names_paths_and_directories() {
        for (pattern, excluded, kept) in [
            (".git", "a/.git/config", "a/.gitignore"),
            ("*.bak", ".a.bak", "a.bak2"),
            ("a/*.c", "a/x.c", "a/b/x.c"),
            ("a/**/*.c", "a/b/x.c", "b/a/x.c"),
            ("/tmp", "tmp/x", "a/tmp/x"),
            ("./tmp", "tmp", "a/tmp"),
            ("build/", "a/build/x", "a/build"),
            ("*/", "a/x", "x"),
        ] {
            let matches = |path| is_excluded(&[pattern.parse().unwrap()], Path::new(path), false);
            assert!(matches(excluded) && !matches(kept), "{pattern}");
        }
    }
}
