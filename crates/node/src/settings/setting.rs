//! What is known of one setting, and what follows from it: its flag, its variable, its help, and its lines in the file that
//! `mangrove init` writes.

use std::sync::LazyLock;

use super::{Settings, table};

/// The start of the name of every environment variable that Mangrove reads.
pub(crate) const PREFIX: &str = "MANGROVE_";

/// One setting.
#[derive(Debug)]
pub(crate) struct Setting {
    /// Its name, as the TOML file spells it.
    pub(crate) key: &'static str,
    pub(crate) group: Group,
    /// What stands for the value in help texts. Words with a `|` between them are all that it takes.
    pub(crate) value: &'static str,
    /// What it does, in one line for help texts.
    pub(crate) brief: &'static str,
    /// What else there is to know: whole sentences, for the reference.
    pub(crate) more: &'static str,
    /// What it takes, with unit and range, as the end of "it wants ..."; empty for words.
    pub(crate) wants: &'static str,
    /// For a setting whose default is no value to write down.
    pub(crate) unsaid: Option<Unsaid>,
    /// Reads what was written; `None` where it is not what the setting takes. Settings are read in the order of the
    /// table.
    pub(crate) read: fn(&mut Settings, &str) -> Option<()>,
    /// What holds, so that `read` would take it again; `None` for no value.
    pub(crate) show: fn(&Settings) -> Option<String>,
}

/// What a default is that no value stands for.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Unsaid {
    pub(crate) means: &'static str,
    /// A value that could be written.
    pub(crate) example: &'static str,
}

/// Settings that belong together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Group {
    Node,
    Proof,
    Limits,
    Tuning,
    Tests,
}

impl Group {
    pub(crate) const ALL: [Self; 5] = [Self::Node, Self::Proof, Self::Limits, Self::Tuning, Self::Tests];

    pub(crate) fn title(self) -> &'static str {
        match self {
            Self::Node => "The node",
            Self::Proof => "Who may come in",
            Self::Limits => "Limits",
            Self::Tuning => "Tuning",
            Self::Tests => "Tests and benchmarks",
        }
    }
}

/// What a switch takes. Some take further words behind these.
pub(crate) const SWITCH: &str = "on|off";

/// What a setting takes that nobody may see: it can be said by its variable alone, since others on the machine read flags,
/// and settings files lie about.
pub(crate) const SECRET: &str = "SECRET";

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
    pub(crate) fn variable(&self) -> String {
        format!("{}{}", PREFIX, self.key.to_ascii_uppercase())
    }

    /// Whether its value is never shown, and said by its variable alone.
    pub(crate) fn is_secret(&self) -> bool {
        self.value == SECRET
    }

    /// Whether it takes a folder or a file, which may have any name.
    pub(crate) fn is_path(&self) -> bool {
        matches!(self.value, "DIR" | "FILE")
    }

    /// All words that it takes, if it takes nothing else.
    pub(crate) fn words(&self) -> Vec<&'static str> {
        if self.value.contains('|') { self.value.split('|').collect() } else { Vec::new() }
    }

    /// What it takes, as the end of "it wants ...".
    pub(crate) fn wanted(&self) -> String {
        match self.words().as_slice() {
            [] => self.wants.to_owned(),
            [all @ .., last] => format!("{} or {last}", all.join(", ")),
        }
    }

    /// What it takes as a sentence, where its name and default do not show that.
    pub(crate) fn takes(&self) -> Option<String> {
        (self.value != SWITCH && !self.is_path()).then(|| format!("Takes {}.", self.wanted()))
    }

    /// The value that holds where nobody says another; `None` where that is none, or differs between machines.
    pub(crate) fn default_value(&self) -> Option<String> {
        if self.unsaid.is_some() { None } else { (self.show)(&DEFAULTS) }
    }

    /// What holds where nobody says anything, for people.
    pub(crate) fn default_shown(&self) -> String {
        let words = self.unsaid.map(|unsaid| unsaid.means.to_owned());
        words.or_else(|| self.default_value()).unwrap_or_default()
    }

    /// Whether the flag alone, without a value, says `on`: for switches that are off by default.
    pub(crate) fn stands_alone(&self) -> bool {
        self.value.starts_with(SWITCH) && self.default_value().as_deref() == Some("off")
    }

    /// Whether it takes several values.
    pub(crate) fn is_list(&self) -> bool {
        self.value.ends_with(",...")
    }
}

// The settings file that `mangrove init` writes: every setting with what it does, at its default.

/// The longest line, where a word does not need more.
const LINE_CHARS: usize = 100;

const FILE_HEAD: &str = "\
# The settings of one Mangrove node, for: mangrove serve --config FILE
#
# Each stands at its default behind a '#'. Take that away to set one. A flag (--log-level) wins over a
# variable (MANGROVE_LOG_LEVEL), that over this file. What holds in the end, and who said it, is shown by:
# mangrove serve --config FILE --print-config
";

/// The whole file.
pub(crate) fn commented_file() -> String {
    let mut text = FILE_HEAD.to_owned();
    for group in Group::ALL {
        text.push_str(&format!("\n\n# ---- {} ----\n", group.title()));
        for setting in table::all().filter(|setting| setting.group == group && !setting.is_secret()) {
            text.push_str(&format!("\n{}#{}\n", comment(setting), file_line(setting)));
        }
    }
    text
}

fn comment(setting: &Setting) -> String {
    let default = setting.unsaid.map(|unsaid| format!(" Default: {}.", unsaid.means)).unwrap_or_default();
    let more = if setting.more.is_empty() { String::new() } else { format!(" {}", setting.more) };
    let takes = setting.takes().map(|takes| format!(" {takes}")).unwrap_or_default();
    wrapped(&format!("{}.{more}{takes}{default}", setting.brief).replace('`', ""))
}

fn wrapped(text: &str) -> String {
    let mut lines = vec!["#".to_owned()];
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.chars().count() + 1 + word.chars().count() <= LINE_CHARS => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(format!("# {word}")),
        }
    }
    lines.join("\n") + "\n"
}

/// The setting as the file says it, with its default or, where that is no value, with one that could stand there.
fn file_line(setting: &Setting) -> String {
    let value = setting.default_value().or(setting.unsaid.map(|unsaid| unsaid.example.to_owned()));
    format!("{} = {}", setting.key, literal(setting, &value.unwrap_or_default()))
}

fn literal(setting: &Setting, value: &str) -> String {
    if setting.is_list() {
        let parts: Vec<String> = value.split(',').map(|part| format!("{part:?}")).collect();
        return format!("[{}]", parts.join(", "));
    }
    match value {
        "on" if setting.value.starts_with(SWITCH) => "true".to_owned(),
        "off" if setting.value.starts_with(SWITCH) => "false".to_owned(),
        number if number.parse::<u64>().is_ok() => number.to_owned(),
        text => format!("{text:?}"),
    }
}
