//! The definition of a single setting, and the text generated from it: its flag, its environment variable,
//! its help, and its entry in the file that `mangrove init` writes.

use std::sync::LazyLock;

use super::{Settings, table};

/// The prefix of Mangrove's environment variables.
pub const ENV_PREFIX: &str = "MANGROVE_";

/// The definition of one setting.
#[derive(Debug)]
pub struct Setting {
    /// The name of the setting in the TOML file.
    pub key: &'static str,
    pub group: SettingGroup,
    /// The placeholder for the value in help text. If it contains `|`, it lists all accepted choices.
    pub value_name: &'static str,
    /// A one-line description for help text.
    pub summary: &'static str,
    /// Further information for the reference documentation, in complete sentences.
    pub details: &'static str,
    /// A description of the accepted values, with their unit and range. It completes the sentence "it must be
    /// ..." in error messages. Empty if the setting has a fixed set of choices.
    pub expected: &'static str,
    /// The description of a default that cannot be written as a literal value.
    pub implicit_default: Option<ImplicitDefault>,
    /// Parses the text into the setting's field, or returns `None` if it is invalid. Settings are parsed in
    /// table order.
    pub parse: fn(&mut Settings, &str) -> Option<()>,
    /// Formats the current value in a form that `parse` accepts, or returns `None` if it is unset.
    pub format: fn(&Settings) -> Option<String>,
}

/// A default that has no literal value, because it is computed or means "unset".
#[derive(Debug, Clone, Copy)]
pub struct ImplicitDefault {
    pub description: &'static str,
    /// An example of a valid value.
    pub example: &'static str,
}

/// A section of the help text and of the settings reference.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SettingGroup {
    Node,
    Followers,
    History,
    Security,
    Limits,
    Tuning,
    Testing,
}

impl SettingGroup {
    pub const ALL: [Self; 7] = [
        Self::Node,
        Self::Followers,
        Self::History,
        Self::Security,
        Self::Limits,
        Self::Tuning,
        Self::Testing,
    ];

    pub fn title(self) -> &'static str {
        match self {
            Self::Node => "The node",
            Self::Followers => "Followers",
            Self::History => "History and undo",
            Self::Security => "Security",
            Self::Limits => "Limits",
            Self::Tuning => "Tuning",
            Self::Testing => "Tests and benchmarks",
        }
    }
}

/// The `value_name` of a switch (a boolean setting). If a switch has further choices, they follow this
/// text, as in `on|off|together`.
pub const SWITCH_VALUE_NAME: &str = "on|off";

/// The `value_name` of a secret setting. A secret can be set only through its environment variable, because
/// other users of the machine can see flags and may be able to read the settings file.
pub const SECRET_VALUE_NAME: &str = "SECRET";

static DEFAULTS: LazyLock<Settings> = LazyLock::new(Settings::default);

impl Setting {
    /// Returns the setting with the given key.
    pub fn find(key: &str) -> Option<&'static Self> {
        table::all().find(|setting| setting.key == key)
    }

    /// Returns the flag, such as `--data-dir`.
    pub fn flag(&self) -> String {
        format!("--{}", self.key.replace('_', "-"))
    }

    /// Returns the environment variable, such as `MANGROVE_DATA_DIR`.
    pub fn env_var(&self) -> String {
        format!("{}{}", ENV_PREFIX, self.key.to_ascii_uppercase())
    }

    /// Returns true if the value is never displayed and can be set only through the environment.
    pub fn is_secret(&self) -> bool {
        self.value_name == SECRET_VALUE_NAME
    }

    /// Returns true if the value is the path of a file or directory.
    pub fn is_path(&self) -> bool {
        matches!(self.value_name, "DIR" | "FILE")
    }

    /// Returns the accepted choices, or an empty list if the setting is not limited to a fixed set.
    pub fn choices(&self) -> Vec<&'static str> {
        if self.value_name.contains('|') { self.value_name.split('|').collect() } else { Vec::new() }
    }

    /// Describes the accepted values. The text completes the sentence "it must be ..." in error messages.
    pub fn describe_expected(&self) -> String {
        match self.choices().as_slice() {
            [] => self.expected.to_owned(),
            [others @ .., last] => format!("{} or {last}", others.join(", ")),
        }
    }

    /// Returns a sentence that describes the accepted values, or `None` for switches and paths, which need no
    /// explanation.
    pub fn accepted_values_help(&self) -> Option<String> {
        (self.value_name != SWITCH_VALUE_NAME && !self.is_path())
            .then(|| format!("Takes {}.", self.describe_expected()))
    }

    /// Returns the default value, or `None` if the setting is unset by default or its default depends on the
    /// machine.
    pub fn default_value(&self) -> Option<String> {
        if self.implicit_default.is_some() { None } else { (self.format)(&DEFAULTS) }
    }

    /// Returns a human-readable description of the default.
    pub fn describe_default(&self) -> String {
        let description = self.implicit_default.map(|implicit| implicit.description.to_owned());
        description.or_else(|| self.default_value()).unwrap_or_default()
    }

    /// Returns true if the flag may be given without a value to mean `on`. This applies to switches that are
    /// off by default.
    pub fn allows_bare_flag(&self) -> bool {
        self.value_name.starts_with(SWITCH_VALUE_NAME) && self.default_value().as_deref() == Some("off")
    }

    /// Returns true if the setting accepts a list of values.
    pub fn is_list(&self) -> bool {
        self.value_name.ends_with(",...")
    }
}

/// The width at which comments in the sample file are wrapped.
const LINE_WIDTH: usize = 100;

const FILE_HEADER: &str = "\
# The settings of one Mangrove node, for: mangrove serve --config FILE
#
# Each setting is commented out at its default. Remove the '#' to set it. A flag (--log-level) overrides
# a variable (MANGROVE_LOG_LEVEL), which overrides this file. To see each effective value and its source:
# mangrove serve --config FILE --print-config
";

/// Returns the settings file that `mangrove init` writes. It describes every setting and shows its default,
/// commented out.
pub fn sample_file() -> String {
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

/// Returns the setting's `key = value` line. The value is the default, or an example if the default has no
/// literal value.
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
