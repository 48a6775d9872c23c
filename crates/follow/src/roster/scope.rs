//! The scope in a follower's report.
//!
//! The encoding of a [`Report`] is frozen, so the scope travels as the first of its warnings, with a kind of its own.

use model::Scope;

use super::report::{DETAIL_BYTES_MAX, Report, ReportedWarning, WARNINGS_MAX};

const SCOPE_KIND: &str = "scope";

impl ReportedWarning {
    /// Lists as many prefixes as fit, and counts the others.
    pub(crate) fn for_scope(scope: &Scope) -> Self {
        let text = scope.to_string();
        let prefixes: Vec<&str> = text.split(',').collect();
        let abbreviated = (0..prefixes.len()).rev().map(|count| {
            let listed: String = prefixes.iter().take(count).flat_map(|prefix| [prefix, ","]).collect();
            format!("{listed}({} more)", prefixes.len() - count)
        });
        let detail =
            [text.clone()].into_iter().chain(abbreviated).find(|detail| detail.len() <= DETAIL_BYTES_MAX);
        Self::new(SCOPE_KIND, &detail.unwrap_or_default())
    }
}

impl Report {
    fn scope_entry(&self) -> Option<&ReportedWarning> {
        self.warnings.first().filter(|warning| *warning.kind == *SCOPE_KIND)
    }

    /// Returns the percent-encoded prefixes of a scoped follower. A long list ends with a count such as `(3 more)`.
    pub fn scope(&self) -> Option<Vec<String>> {
        Some(self.scope_entry()?.detail.split(',').map(str::to_owned).collect())
    }

    /// Returns the warnings without the scope.
    pub fn problems(&self) -> impl Iterator<Item = &ReportedWarning> {
        self.warnings.iter().skip(self.scope_entry().into_iter().len())
    }

    /// Returns the value of `warnings` that keeps the scope, and has as many of `problems` as fit.
    pub(crate) fn warnings_for(&self, problems: Vec<ReportedWarning>) -> Box<[ReportedWarning]> {
        self.scope_entry().cloned().into_iter().chain(problems).take(WARNINGS_MAX).collect()
    }
}
