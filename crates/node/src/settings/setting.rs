//! What is known of one setting, and what follows from it: its flag, its variable, its help, and its lines in the file that
//! `mangrove init` writes.

use std::sync::LazyLock;

use super::{Settings, table};

/// The start of the name of every environment variable that Mangrove reads.
pub(crate) const ENV_PREFIX: &str = "MANGROVE_";

/// One setting.
#[derive(Debug)]
pub(crate) struct Setting {
    /// Its name, as the TOML file spells it.
    pub(crate) key: &'static str,
    pub(crate) group: SettingGroup,
    /// What stands for the value in help texts. Words with a `|` between them are all that it takes.
    pub(crate) value_name: &'static str,
    /// What it does, in one line for help texts.
    pub(crate) summary: &'static str,
    /// What else there is to know: whole sentences, for the reference.
    pub(crate) details: &'static str,
    /// What it takes, with unit and range, as the end of "it wants ..."; empty for words.
    pub(crate) expected: &'static str,
    /// For a setting whose default is no value to write down.
    pub(crate) implicit_default: Option<ImplicitDefault>,
    /// Reads what was written; `None` where it is not what the setting takes. Settings are read in the order of the
    /// table.
    pub(crate) parse: fn(&mut Settings, &str) -> Option<()>,
    /// What holds, so that `read` would take it again; `None` for no value.
    pub(crate) format: fn(&Settings) -> Option<String>,
}

/// What a default is that no value stands for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ImplicitDefault {
    pub(crate) description: &'static str,
    /// A value that could be written.
    pub(crate) example: &'static str,
}

/// Settings that belong together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SettingGroup {
    Node,
    Security,
    Limits,
    Tuning,
    Testing,
}

impl SettingGroup {
    pub(crate) const ALL: [Self; 5] = [Self::Node, Self::Security, Self::Limits, Self::Tuning, Self::Testing];

    pub(crate) fn title(self) -> &'static str {
        match self {
            Self::Node => "The node",
            Self::Security => "Who may come in",
            Self::Limits => "Limits",
            Self::Tuning => "Tuning",
            Self::Testing => "Tests and benchmarks",
        }
    }
}

/// What a switch takes. Some take further words behind these.
pub(crate) const SWITCH_VALUE_NAME: &str = "on|off";

/// What a setting takes that nobody may see: it can be said by its variable alone, since others on the machine read flags,
/// and settings files lie about.
pub(crate) const SECRET_VALUE_NAME: &str = "SECRET";

static DEFAULTS: LazyLock<Settings> = LazyLock::new(Settings::default);

impl Setting {
    /// The setting of this name.
    pub(crate) fn find(key: &str) -> Option<&'static Self> {
        table::all().find(|setting| setting.key == key)
    }

    /// `--data-dir`.
    pub(crate) fn flag(&self) -> String {
        format!("--{}", self.key.replace('_', "-"))
    }

    /// `MANGROVE_DATA_DIR`.
    pub(crate) fn env_var(&self) -> String {
        format!("{}{}", ENV_PREFIX, self.key.to_ascii_uppercase())
    }

    /// Whether its value is never shown, and said by its variable alone.
    pub(crate) fn is_secret(&self) -> bool {
        self.value_name == SECRET_VALUE_NAME
    }

    /// Whether it takes a folder or a file, which may have any name.
    pub(crate) fn is_path(&self) -> bool {
        matches!(self.value_name, "DIR" | "FILE")
    }

    /// All words that it takes, if it takes nothing else.
    pub(crate) fn choices(&self) -> Vec<&'static str> {
        if self.value_name.contains('|') { self.value_name.split('|').collect() } else { Vec::new() }
    }

    /// What it takes, as the end of "it wants ...".
    pub(crate) fn describe_expected(&self) -> String {
        match self.choices().as_slice() {
            [] => self.expected.to_owned(),
            [others @ .., last] => format!("{} or {last}", others.join(", ")),
        }
    }

    /// What it takes as a sentence, where its name and default do not show that.
    pub(crate) fn accepted_values_help(&self) -> Option<String> {
        (self.value_name != SWITCH_VALUE_NAME && !self.is_path())
            .then(|| format!("Takes {}.", self.describe_expected()))
    }

    /// The value that holds where nobody says another; `None` where that is none, or differs between machines.
    pub(crate) fn default_value(&self) -> Option<String> {
        if self.implicit_default.is_some() { None } else { (self.format)(&DEFAULTS) }
    }

    /// What holds where nobody says anything, for people.
    pub(crate) fn describe_default(&self) -> String {
        let description = self.implicit_default.map(|implicit| implicit.description.to_owned());
        description.or_else(|| self.default_value()).unwrap_or_default()
    }

    /// Whether the flag alone, without a value, says `on`: for switches that are off by default.
    pub(crate) fn allows_bare_flag(&self) -> bool {
        self.value_name.starts_with(SWITCH_VALUE_NAME) && self.default_value().as_deref() == Some("off")
    }

    /// Whether it takes several values.
    pub(crate) fn is_list(&self) -> bool {
        self.value_name.ends_with(",...")
    }
}

// The settings file that `mangrove init` writes: every setting with what it does, at its default.

/// The longest line, where a word does not need more.
const LINE_WIDTH: usize = 100;

const FILE_HEADER: &str = "\
# The settings of one Mangrove node, for: mangrove serve --config FILE
#
# Each stands at its default behind a '#'. Take that away to set one. A flag (--log-level) wins over a
# variable (MANGROVE_LOG_LEVEL), that over this file. What holds in the end, and who said it, is shown by:
# mangrove serve --config FILE --print-config
";

/// The whole file.
pub(crate) fn sample_file() -> String {
    let mut text = FILE_HEADER.to_owned();
    for group in SettingGroup::ALL {
        text.push_str(&format!("\n\n# ---- {} ----\n", group.title()));
        for setting in table::all().filter(|setting| setting.group == group && !setting.is_secret()) {
            text.push_str(&format!("\n{}#{}\n", format_comment(setting), format_assignment(setting)));
        }
    }
    text
}

fn format_comment(setting: &Setting) -> String {
    let default = setting
        .implicit_default
        .map(|implicit| format!(" Default: {}.", implicit.description))
        .unwrap_or_default();
    let details = if setting.details.is_empty() { String::new() } else { format!(" {}", setting.details) };
    let accepted = setting.accepted_values_help().map(|accepted| format!(" {accepted}")).unwrap_or_default();
    wrap_comment(&format!("{}.{details}{accepted}{default}", setting.summary).replace('`', ""))
}

fn wrap_comment(text: &str) -> String {
    let mut lines = vec!["#".to_owned()];
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= LINE_WIDTH => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(format!("# {word}")),
        }
    }
    lines.join("\n") + "\n"
}

/// The setting as the file says it, with its default or, where that is no value, with one that could stand there.
fn format_assignment(setting: &Setting) -> String {
    let value =
        setting.default_value().or(setting.implicit_default.map(|implicit| implicit.example.to_owned()));
    format!("{} = {}", setting.key, toml_literal(setting, &value.unwrap_or_default()))
}

fn toml_literal(setting: &Setting, value: &str) -> String {
    if setting.is_list() {
        let elements: Vec<String> = value.split(',').map(|element| format!("{element:?}")).collect();
        return format!("[{}]", elements.join(", "));
    }
    match value {
        "on" if setting.value_name.starts_with(SWITCH_VALUE_NAME) => "true".to_owned(),
        "off" if setting.value_name.starts_with(SWITCH_VALUE_NAME) => "false".to_owned(),
        number if number.parse::<u64>().is_ok() => number.to_owned(),
        text => format!("{text:?}"),
    }
}
