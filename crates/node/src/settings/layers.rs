//! The three places where a setting can be said, one over the other, and who said what.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use clap::builder::{PossibleValue, StringValueParser, TypedValueParser, ValueParser};
use clap::error::Error;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, ValueHint};
use model::text::BOM;
use toml::de::{DeInteger, DeTable, DeValue};

use super::setting::{Group, PREFIX, Setting};
use super::values::{has_variable, nearest};
use super::{Settings, SettingsError, table};
use crate::secret;

/// Variables with that start that are no settings of a node.
const NO_SETTINGS: [&str; 7] = [
    "MANGROVE_CA",
    // Cargo gives it to what it runs, for the build wants it.
    "MANGROVE_COMMIT",
    "MANGROVE_CONFIG",
    "MANGROVE_ENDPOINTS",
    "MANGROVE_LOG",
    "MANGROVE_TOKEN",
    "MANGROVE_TOKEN_FILE",
];

/// How many foreign variables are named in a warning.
const FOREIGN_NAMED_MAX: usize = 8;

/// A setting's value as it was written, whatever its type there: units are read later, so that flags, environment and
/// file take the same spellings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Said {
    pub(crate) text: String,
    pub(crate) by: By,
}

/// Who said it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum By {
    /// The name of the flag.
    Flag(String),
    /// The name of the variable.
    Variable(String),
    /// Path, line and column.
    File(String),
}

impl By {
    /// The name for programs.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Flag(_) => "flag",
            Self::Variable(_) => "environment",
            Self::File(_) => "file",
        }
    }
}

impl fmt::Display for By {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Flag(name) | Self::Variable(name) | Self::File(name)) = self;
        formatter.write_str(name)
    }
}

/// What was said, by setting.
pub(crate) type Layer = BTreeMap<&'static str, Said>;

/// The settings of a node, and how they came about.
#[derive(Debug)]
pub struct Loaded {
    /// What holds.
    pub settings: Settings,
    /// What is worth a log line.
    pub warnings: Vec<String>,
    said: Layer,
}

impl Loaded {
    /// Who said what holds; `None` where it is the default.
    pub(crate) fn said_by(&self, setting: &Setting) -> Option<&By> {
        self.said.get(setting.key).map(|said| &said.by)
    }
}

/// Collects the settings of a node: `flags` over the `MANGROVE_*` among `environment` over the TOML file
/// `config` over the defaults.
///
/// # Errors
/// One sentence that names the value, where it came from and what to write instead.
pub fn load(
    flags: &Flags,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    config: Option<&Path>,
) -> Result<Loaded, SettingsError> {
    let (mut said, warnings) = written(environment, config)?;
    said.extend(flags.layer());
    let settings = read(&said, table::all())?;
    super::fitting(&settings, &|key| who(&said, key))?;
    Ok(Loaded { settings, warnings, said })
}

/// Where a node with these variables and this file serves HTTP, and by which certificate: all else is as by default.
///
/// # Errors
/// As [`load`].
pub(crate) fn nearby(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    config: Option<&Path>,
) -> Result<Settings, SettingsError> {
    read(&written(environment, config)?.0, ["http", "http_cert"].into_iter().filter_map(Setting::find))
}

/// What the file says, and the environment over it, with the warnings of that.
fn written(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    config: Option<&Path>,
) -> Result<(Layer, Vec<String>), SettingsError> {
    let mut said = config.map(file_layer).transpose()?.unwrap_or_default();
    let (variables, warnings) = environment_layer(environment)?;
    said.extend(variables);
    Ok((said, warnings))
}

/// The defaults, and over them what was said of these settings.
fn read(said: &Layer, which: impl Iterator<Item = &'static Setting>) -> Result<Settings, SettingsError> {
    let mut settings = Settings::default();
    for setting in which {
        let Some(Said { text, by }) = said.get(setting.key) else { continue };
        // A flag has been read by a shell.
        let is_unread = setting.is_path() && !matches!(by, By::Flag(_)) && has_variable(bare(text));
        let taken = if is_unread { None } else { (setting.read)(&mut settings, bare(text)) };
        taken.ok_or_else(|| {
            let hidden = setting.is_secret() || secret::contains_secret(text);
            let shown = if hidden { "something else".to_owned() } else { format!("{text:?}") };
            SettingsError(format!("{} is {shown}, but it wants {}", who(said, setting.key), setting.wanted()))
        })?;
    }
    Ok(settings)
}

/// Without what an editor may have left around it.
fn bare(text: &str) -> &str {
    text.trim_matches(|letter: char| letter.is_whitespace() || BOM.contains(letter))
}

/// Who said the value of a setting, in the words in which it was said.
fn who(said: &Layer, key: &str) -> String {
    match said.get(key).map(|said| &said.by) {
        None => format!("the default of {key}"),
        Some(By::File(place)) => format!("{key} in {place}"),
        Some(by) => by.to_string(),
    }
}

/// The settings among the environment's variables, and a warning of those that are none. That is no error, because an
/// orchestrator makes some of its own (`MANGROVE_PORT` for a service of that name).
fn environment_layer(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<(Layer, Vec<String>), SettingsError> {
    let (mut layer, mut warnings, mut foreign) = (Layer::new(), Vec::new(), Vec::new());
    for (variable, value) in environment {
        let Ok(variable) = variable.into_string() else { continue };
        // The first one of a file that an editor has marked as UTF-8.
        let variable = variable.trim_start_matches(BOM).to_owned();
        let Some(key) = variable.strip_prefix(PREFIX) else { continue };
        if let Some(setting) = table::all().find(|setting| setting.variable() == variable) {
            let text = value.into_string().map_err(|value| {
                let shown = if setting.is_secret() { String::new() } else { format!("{value:?}, which is ") };
                SettingsError(format!("{variable} is {shown}no text in UTF-8: correct it"))
            })?;
            layer.insert(setting.key, Said { text, by: By::Variable(variable) });
        } else if !NO_SETTINGS.contains(&variable.as_str()) {
            match nearest(&key.to_ascii_lowercase(), table::all().map(|setting| setting.key)) {
                Some(known) => warnings.push(format!(
                    "{variable} is not a setting and was ignored; did you mean {PREFIX}{}?",
                    known.to_ascii_uppercase()
                )),
                None => foreign.push(variable),
            }
        }
    }
    warnings.extend(told_foreign(foreign));
    Ok((layer, warnings))
}

/// One warning for all of them: a platform that names variables after a service makes seven at once.
fn told_foreign(mut foreign: Vec<String>) -> Option<String> {
    foreign.sort();
    let more = foreign.len().saturating_sub(FOREIGN_NAMED_MAX);
    foreign.truncate(FOREIGN_NAMED_MAX);
    let names = foreign.join(", ");
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    (!names.is_empty()).then(|| {
        format!(
            "not a setting, and ignored: {names}{more} (container platforms make variables that begin with the name of a \
             service)"
        )
    })
}

// The settings as flags of `mangrove serve`, made from the table.

/// The settings that were said by flags, as they were written.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Flags(BTreeMap<&'static str, String>);

impl Flags {
    fn layer(&self) -> Layer {
        let said = |setting: &'static Setting| {
            let text = self.0.get(setting.key)?.clone();
            Some((setting.key, Said { text, by: By::Flag(setting.flag()) }))
        };
        table::all().filter_map(said).collect()
    }

    #[cfg(test)]
    pub(crate) fn of(said: &[(&'static str, &str)]) -> Self {
        Self(said.iter().map(|(key, text)| (*key, (*text).to_owned())).collect())
    }
}

impl FromArgMatches for Flags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let said = |setting: &'static Setting| {
            let values = matches.try_get_many::<String>(setting.key).ok().flatten()?;
            Some((setting.key, values.cloned().collect::<Vec<_>>().join(",")))
        };
        Ok(Self(table::all().filter_map(said).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

impl Args for Flags {
    fn augment_args(command: Command) -> Command {
        command.args(table::all().filter(|setting| !setting.is_secret()).map(argument))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

fn argument(setting: &'static Setting) -> Arg {
    let default = match setting.default_shown() {
        // The two words that every switch takes are said by its default, too.
        _ if setting.stands_alone() => String::new(),
        default => format!(" [default: {default}]"),
    };
    // Where the words stand in the value's name they need not be said again.
    let takes = setting.takes().filter(|_| setting.words().is_empty());
    let takes = takes.map(|takes| format!(". {takes}")).unwrap_or_default();
    let argument = Arg::new(setting.key)
        .long(setting.key.replace('_', "-"))
        .value_name(setting.value)
        .help(format!("{}{default}", setting.brief))
        .long_help(format!("{}{takes}{default}", setting.brief))
        .value_parser(ValueParser::new(EnumValues(setting)))
        // They stand in the value's name already.
        .hide_possible_values(true)
        .action(if setting.is_list() { ArgAction::Append } else { ArgAction::Set });
    let argument = match setting.group {
        Group::Node => argument,
        group => argument.help_heading(group.title()),
    };
    if setting.stands_alone() {
        return argument.num_args(0..=1).require_equals(true).default_missing_value("on");
    }
    match setting.value {
        "DIR" => argument.value_hint(ValueHint::DirPath),
        "FILE" => argument.value_hint(ValueHint::FilePath),
        _ => argument,
    }
}

/// Takes any text, and tells a shell's completion which words the setting takes. Which of them are right is said later,
/// in the same words as for the environment and the file.
#[derive(Clone)]
struct EnumValues(&'static Setting);

impl TypedValueParser for EnumValues {
    type Value = String;

    fn parse_ref(
        &self,
        command: &Command,
        argument: Option<&Arg>,
        value: &std::ffi::OsStr,
    ) -> Result<String, Error> {
        StringValueParser::new().parse_ref(command, argument, value)
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        let words = self.0.words();
        (!words.is_empty()).then(|| Box::new(words.into_iter().map(PossibleValue::new)) as _)
    }
}

// The settings file: TOML, every setting a key of the top level, every mistake told with its line and column.

/// The longest settings file that is read, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// All that the file says.
fn file_layer(path: &Path) -> Result<Layer, SettingsError> {
    let shown = short(path);
    let text = text(path).map_err(|why| {
        SettingsError(format!(
            "the settings file {} cannot be read: {why}; correct --config or MANGROVE_CONFIG, or write one with: \
             mangrove init",
            shown.display()
        ))
    })?;
    let place = |offset: usize| place(&shown, &text, offset);
    let table = DeTable::parse(&text).map_err(|error| {
        let at = place(error.span().map_or(0, |span| span.start));
        let message: Vec<&str> = error.message().split_whitespace().collect();
        SettingsError(format!("{at} is not valid TOML: {}", message.join(" ")))
    })?;
    // In the order of the file, so that the first mistake is told first.
    let mut rows: Vec<_> = table.get_ref().iter().collect();
    rows.sort_by_key(|(key, _)| key.span().start);
    let mut layer = Layer::new();
    for (key, value) in rows {
        let at = place(key.span().start);
        let (key, value) = (key.get_ref().as_ref(), value.get_ref());
        let setting = Setting::find(key).ok_or_else(|| unknown(key, value, &at))?;
        if setting.is_secret() {
            return Err(SettingsError(format!(
                "{key} in {at} is a secret, and every reader of the settings can see it: take it out, put it into a file of its own, and \
                 name that one by {key}_file"
            )));
        }
        let text = as_flag(setting, value).ok_or_else(|| {
            let wanted = if setting.is_list() { "a list, or one text with commas" } else { "one value" };
            SettingsError(format!("{key} in {at} has the wrong shape: it wants {wanted}"))
        })?;
        layer.insert(setting.key, Said { text, by: By::File(at) });
    }
    Ok(layer)
}

fn text(path: &Path) -> Result<String, String> {
    model::text::decode_text(file_bytes(path)?).map_err(|error| error.to_string())
}

/// The bytes of a small file that a person has written.
pub(crate) fn file_bytes(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(|error| error.to_string())?;
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err("it is longer than 1 MiB".to_owned());
    }
    Ok(bytes)
}

fn unknown(key: &str, value: &DeValue<'_>, at: &str) -> SettingsError {
    if matches!(value, DeValue::Table(_)) {
        return SettingsError(format!("{key:?} in {at} is a table, but settings stand in none: take it out"));
    }
    let keys = || table::all().map(|setting| setting.key);
    let hint = match nearest(key, keys()) {
        Some(known) => format!("did you mean {known:?}?"),
        None => format!("the settings are {}", keys().collect::<Vec<_>>().join(", ")),
    };
    SettingsError(format!("{key:?} in {at} is not a setting; {hint}"))
}

/// The value as a flag would say it.
fn as_flag(setting: &Setting, value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => Some(decimal(number)),
        DeValue::Float(number) => Some(number.as_str().to_owned()),
        DeValue::Boolean(on) => Some(on.to_string()),
        DeValue::Array(parts) if setting.is_list() => {
            let part = |part: &DeValue<'_>| match part {
                DeValue::String(text) => Some(text.to_string()),
                _ => None,
            };
            let parts: Option<Vec<String>> = parts.iter().map(|one| part(one.get_ref())).collect();
            parts.map(|parts| parts.join(","))
        }
        _ => None,
    }
}

fn decimal(number: &DeInteger<'_>) -> String {
    let whole = i128::from_str_radix(number.as_str(), number.radix());
    whole.map_or_else(|_| number.to_string(), |whole| whole.to_string())
}

/// `path:line:column`, as editors take it.
fn place(path: &Path, text: &str, offset: usize) -> String {
    let before = text.get(..offset).unwrap_or(text);
    let line = before.matches('\n').count() + 1;
    let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
    format!("{}:{line}:{column}", path.display())
}

/// The path as people would write it: relative where it lies under the working directory.
fn short(path: &Path) -> PathBuf {
    let here = std::env::current_dir().unwrap_or_default();
    path.strip_prefix(&here).unwrap_or(path).to_path_buf()
}
