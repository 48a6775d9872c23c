//! The names of safety rules on the command line: H1 and up for members, and F1 and up for followers.

use std::fmt;
use std::str::FromStr;

use sim::run::RunOutcome;
use sim::scenarios::{self, Scenario};
use sim::{Rule, Rules, fleet};

/// A safety rule of members or of followers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hazard {
    Member(Rule),
    Follower(fleet::Rule),
}

impl Hazard {
    /// Returns the statement of the rule that prevents the hazard.
    pub(super) fn rule_description(self) -> &'static str {
        match self {
            Self::Member(rule) => rule.description(),
            Self::Follower(rule) => rule.description(),
        }
    }
}

impl fmt::Display for Hazard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member(rule) => rule.fmt(f),
            Self::Follower(rule) => rule.fmt(f),
        }
    }
}

impl FromStr for Hazard {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match (fleet::Rule::from_id(text), text.parse()) {
            (Some(rule), _) => Ok(Self::Follower(rule)),
            (None, Ok(rule)) => Ok(Self::Member(rule)),
            (None, Err(error)) => Err(format!("{error}, or F1 to F{} for followers", fleet::Rule::ALL.len())),
        }
    }
}

/// Returns the rules of members and of followers that remain enabled.
pub(super) fn rules_without(disabled: &[Hazard]) -> (Rules, fleet::Rules) {
    disabled.iter().fold(Default::default(), |(rules, follower_rules), hazard| match hazard {
        Hazard::Member(rule) => (Rules::without(rules, *rule), follower_rules),
        Hazard::Follower(rule) => (rules, fleet::Rules::without(follower_rules, *rule)),
    })
}

/// The scenario of a hazard.
pub(super) enum HazardScenario {
    Member(Scenario),
    Follower(Scenario<fleet::Rule>),
}

impl HazardScenario {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let of_followers = scenarios::followers::all().into_iter().map(Self::Follower);
        scenarios::all().into_iter().map(Self::Member).chain(of_followers)
    }

    pub(super) fn hazard(&self) -> Hazard {
        match self {
            Self::Member(scenario) => Hazard::Member(scenario.rule),
            Self::Follower(scenario) => Hazard::Follower(scenario.rule),
        }
    }

    pub(super) fn description(&self) -> &'static str {
        match self {
            Self::Member(scenario) => scenario.description,
            Self::Follower(scenario) => scenario.description,
        }
    }

    pub(super) fn run(&self, seed: u64, disabled: &[Hazard], with_log: bool) -> RunOutcome {
        let (rules, follower_rules) = rules_without(disabled);
        match self {
            Self::Member(scenario) => scenario.run_with_follower_rules(seed, rules, follower_rules, with_log),
            Self::Follower(scenario) => {
                scenario.run_with_follower_rules(seed, rules, follower_rules, with_log)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disables_rules_of_members_and_followers() {
        let disabled = ["H1", "f22"].map(|name| name.parse::<Hazard>().unwrap());
        let expected = (
            Rules::default().without(Rule::DeleteMakesDot),
            fleet::Rules::default().without(fleet::Rule::RecheckTokens),
        );
        assert_eq!(rules_without(&disabled), expected);
        assert!("F33".parse::<Hazard>().is_err_and(|error| error.contains("F1 to F32")));
    }
}
