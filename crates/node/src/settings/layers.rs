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

use super::setting::{ENV_PREFIX, Setting, SettingGroup};
use super::values::{closest_match, has_unexpanded_variable};
use super::{Settings, SettingsError, table};
use crate::secret;

/// Variables with that start that are no settings of a node.
const NON_SETTING_VARIABLES: [&str; 7] = [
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
const UNKNOWN_LISTED_MAX: usize = 8;

/// A setting's value as it was written, whatever its type there: units are read later, so that flags, environment and
/// file take the same spellings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RawValue {
    pub(crate) text: String,
    pub(crate) source: SettingSource,
}

/// Who said it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SettingSource {
    /// The name of the flag.
    Flag(String),
    /// The name of the variable.
    Environment(String),
    /// Path, line and column.
    File(String),
}

impl SettingSource {
    /// The name for programs.
    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Flag(_) => "flag",
            Self::Environment(_) => "environment",
            Self::File(_) => "file",
        }
    }
}

impl fmt::Display for SettingSource {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Flag(name) | Self::Environment(name) | Self::File(name)) = self;
        formatter.write_str(name)
    }
}

/// What was said, by setting.
pub(crate) type Layer = BTreeMap<&'static str, RawValue>;

/// The settings of a node, and how they came about.
#[derive(Debug)]
pub struct LoadedSettings {
    /// What holds.
    pub settings: Settings,
    /// What is worth a log line.
    pub warnings: Vec<String>,
    raw_values: Layer,
}

impl LoadedSettings {
    /// Who said what holds; `None` where it is the default.
    pub(crate) fn source_of(&self, setting: &Setting) -> Option<&SettingSource> {
        self.raw_values.get(setting.key).map(|raw| &raw.source)
    }
}

/// Collects the settings of a node: `flags` over the `MANGROVE_*` among `environment` over the TOML file
/// `config` over the defaults.
///
/// # Errors
/// One sentence that names the value, where it came from and what to write instead.
pub fn load(
    flags: &SettingFlags,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    config: Option<&Path>,
) -> Result<LoadedSettings, SettingsError> {
    let (mut raw_values, warnings) = merge_file_and_environment(environment, config)?;
    raw_values.extend(flags.to_layer());
    let settings = parse_settings(&raw_values, table::all())?;
    super::validate(&settings, &|key| describe_source(&raw_values, key))?;
    Ok(LoadedSettings { settings, warnings, raw_values })
}

/// Where a node with these variables and this file serves HTTP, and by which certificate: all else is as by default.
///
/// # Errors
/// As [`load`].
pub(crate) fn load_http_settings(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    config: Option<&Path>,
) -> Result<Settings, SettingsError> {
    parse_settings(
        &merge_file_and_environment(environment, config)?.0,
        ["http", "http_cert"].into_iter().filter_map(Setting::find),
    )
}

/// What the file says, and the environment over it, with the warnings of that.
fn merge_file_and_environment(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    config: Option<&Path>,
) -> Result<(Layer, Vec<String>), SettingsError> {
    let mut raw_values = config.map(file_layer).transpose()?.unwrap_or_default();
    let (variables, warnings) = environment_layer(environment)?;
    raw_values.extend(variables);
    Ok((raw_values, warnings))
}

/// The defaults, and over them what was said of these settings.
fn parse_settings(
    raw_values: &Layer,
    selected: impl Iterator<Item = &'static Setting>,
) -> Result<Settings, SettingsError> {
    let mut settings = Settings::default();
    for setting in selected {
        let Some(RawValue { text, source }) = raw_values.get(setting.key) else { continue };
        // A flag has been read by a shell.
        let has_unexpanded_variable = setting.is_path()
            && !matches!(source, SettingSource::Flag(_))
            && has_unexpanded_variable(trim_value(text));
        let parsed =
            if has_unexpanded_variable { None } else { (setting.parse)(&mut settings, trim_value(text)) };
        parsed.ok_or_else(|| {
            let is_sensitive = setting.is_secret() || secret::contains_secret(text);
            let displayed = if is_sensitive { "something else".to_owned() } else { format!("{text:?}") };
            SettingsError(format!(
                "{} is {displayed}, but it wants {}",
                describe_source(raw_values, setting.key),
                setting.describe_expected()
            ))
        })?;
    }
    Ok(settings)
}

/// Without what an editor may have left around it.
fn trim_value(text: &str) -> &str {
    text.trim_matches(|character: char| character.is_whitespace() || BOM.contains(character))
}

/// Who said the value of a setting, in the words in which it was said.
fn describe_source(raw_values: &Layer, key: &str) -> String {
    match raw_values.get(key).map(|raw| &raw.source) {
        None => format!("the default of {key}"),
        Some(SettingSource::File(location)) => format!("{key} in {location}"),
        Some(source) => source.to_string(),
    }
}

/// The settings among the environment's variables, and a warning of those that are none. That is no error, because an
/// orchestrator makes some of its own (`MANGROVE_PORT` for a service of that name).
fn environment_layer(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<(Layer, Vec<String>), SettingsError> {
    let (mut layer, mut warnings, mut unknown_variables) = (Layer::new(), Vec::new(), Vec::new());
    for (variable, value) in environment {
        let Ok(variable) = variable.into_string() else { continue };
        // The first one of a file that an editor has marked as UTF-8.
        let variable = variable.trim_start_matches(BOM).to_owned();
        let Some(key) = variable.strip_prefix(ENV_PREFIX) else { continue };
        if let Some(setting) = table::all().find(|setting| setting.env_var() == variable) {
            let text = value.into_string().map_err(|value| {
                let displayed =
                    if setting.is_secret() { String::new() } else { format!("{value:?}, which is ") };
                SettingsError(format!("{variable} is {displayed}no text in UTF-8: correct it"))
            })?;
            layer.insert(setting.key, RawValue { text, source: SettingSource::Environment(variable) });
        } else if !NON_SETTING_VARIABLES.contains(&variable.as_str()) {
            match closest_match(&key.to_ascii_lowercase(), table::all().map(|setting| setting.key)) {
                Some(suggestion) => warnings.push(format!(
                    "{variable} is not a setting and was ignored; did you mean {ENV_PREFIX}{}?",
                    suggestion.to_ascii_uppercase()
                )),
                None => unknown_variables.push(variable),
            }
        }
    }
    warnings.extend(unknown_variables_warning(unknown_variables));
    Ok((layer, warnings))
}

/// One warning for all of them: a platform that names variables after a service makes seven at once.
fn unknown_variables_warning(mut unknown_variables: Vec<String>) -> Option<String> {
    unknown_variables.sort();
    let omitted = unknown_variables.len().saturating_sub(UNKNOWN_LISTED_MAX);
    unknown_variables.truncate(UNKNOWN_LISTED_MAX);
    let names = unknown_variables.join(", ");
    let suffix = if omitted > 0 { format!(" and {omitted} more") } else { String::new() };
    (!names.is_empty()).then(|| {
        format!(
            "not a setting, and ignored: {names}{suffix} (container platforms make variables that begin with the name of a \
             service)"
        )
    })
}

// The settings as flags of `mangrove serve`, made from the table.

/// The settings that were said by flags, as they were written.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SettingFlags(BTreeMap<&'static str, String>);

impl SettingFlags {
    fn to_layer(&self) -> Layer {
        let entry_for = |setting: &'static Setting| {
            let text = self.0.get(setting.key)?.clone();
            Some((setting.key, RawValue { text, source: SettingSource::Flag(setting.flag()) }))
        };
        table::all().filter_map(entry_for).collect()
    }

    #[cfg(test)]
    pub(crate) fn from_pairs(pairs: &[(&'static str, &str)]) -> Self {
        Self(pairs.iter().map(|(key, text)| (*key, (*text).to_owned())).collect())
    }
}

impl FromArgMatches for SettingFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, Error> {
        let entry_for = |setting: &'static Setting| {
            let values = matches.try_get_many::<String>(setting.key).ok().flatten()?;
            Some((setting.key, values.cloned().collect::<Vec<_>>().join(",")))
        };
        Ok(Self(table::all().filter_map(entry_for).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        self.0.extend(Self::from_arg_matches(matches)?.0);
        Ok(())
    }
}

impl Args for SettingFlags {
    fn augment_args(command: Command) -> Command {
        command.args(table::all().filter(|setting| !setting.is_secret()).map(build_argument))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

fn build_argument(setting: &'static Setting) -> Arg {
    let default = match setting.describe_default() {
        // The two words that every switch takes are said by its default, too.
        _ if setting.allows_bare_flag() => String::new(),
        default => format!(" [default: {default}]"),
    };
    // Where the words stand in the value's name they need not be said again.
    let accepted = setting.accepted_values_help().filter(|_| setting.choices().is_empty());
    let accepted = accepted.map(|accepted| format!(". {accepted}")).unwrap_or_default();
    let argument = Arg::new(setting.key)
        .long(setting.key.replace('_', "-"))
        .value_name(setting.value_name)
        .help(format!("{}{default}", setting.summary))
        .long_help(format!("{}{accepted}{default}", setting.summary))
        .value_parser(ValueParser::new(SettingValueParser(setting)))
        // They stand in the value's name already.
        .hide_possible_values(true)
        .action(if setting.is_list() { ArgAction::Append } else { ArgAction::Set });
    let argument = match setting.group {
        SettingGroup::Node => argument,
        group => argument.help_heading(group.title()),
    };
    if setting.allows_bare_flag() {
        return argument.num_args(0..=1).require_equals(true).default_missing_value("on");
    }
    match setting.value_name {
        "DIR" => argument.value_hint(ValueHint::DirPath),
        "FILE" => argument.value_hint(ValueHint::FilePath),
        _ => argument,
    }
}

/// Takes any text, and tells a shell's completion which words the setting takes. Which of them are right is said later,
/// in the same words as for the environment and the file.
#[derive(Clone)]
struct SettingValueParser(&'static Setting);

impl TypedValueParser for SettingValueParser {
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
        let choices = self.0.choices();
        (!choices.is_empty()).then(|| Box::new(choices.into_iter().map(PossibleValue::new)) as _)
    }
}

// The settings file: TOML, every setting a key of the top level, every mistake told with its line and column.

/// The longest settings file that is read, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// All that the file says.
fn file_layer(path: &Path) -> Result<Layer, SettingsError> {
    let display_path = relative_path(path);
    let text = read_text(path).map_err(|reason| {
        SettingsError(format!(
            "the settings file {} cannot be read: {reason}; correct --config or MANGROVE_CONFIG, or write one with: \
             mangrove init",
            display_path.display()
        ))
    })?;
    let locate = |offset: usize| format_location(&display_path, &text, offset);
    let table = DeTable::parse(&text).map_err(|error| {
        let location = locate(error.span().map_or(0, |span| span.start));
        let message: Vec<&str> = error.message().split_whitespace().collect();
        SettingsError(format!("{location} is not valid TOML: {}", message.join(" ")))
    })?;
    // In the order of the file, so that the first mistake is told first.
    let mut entries: Vec<_> = table.get_ref().iter().collect();
    entries.sort_by_key(|(key, _)| key.span().start);
    let mut layer = Layer::new();
    for (key, value) in entries {
        let location = locate(key.span().start);
        let (key, value) = (key.get_ref().as_ref(), value.get_ref());
        let setting = Setting::find(key).ok_or_else(|| unknown_key_error(key, value, &location))?;
        if setting.is_secret() {
            return Err(SettingsError(format!(
                "{key} in {location} is a secret, and every reader of the settings can see it: take it out, put it into a file of its own, and \
                 name that one by {key}_file"
            )));
        }
        let text = to_flag_value(setting, value).ok_or_else(|| {
            let expected = if setting.is_list() { "a list, or one text with commas" } else { "one value" };
            SettingsError(format!("{key} in {location} has the wrong shape: it wants {expected}"))
        })?;
        layer.insert(setting.key, RawValue { text, source: SettingSource::File(location) });
    }
    Ok(layer)
}

fn read_text(path: &Path) -> Result<String, String> {
    model::text::decode_text(read_small_file(path)?).map_err(|error| error.to_string())
}

/// The bytes of a small file that a person has written.
pub(crate) fn read_small_file(path: &Path) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    let file = File::open(path).map_err(|error| error.to_string())?;
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|error| error.to_string())?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err("it is longer than 1 MiB".to_owned());
    }
    Ok(bytes)
}

fn unknown_key_error(key: &str, value: &DeValue<'_>, location: &str) -> SettingsError {
    if matches!(value, DeValue::Table(_)) {
        return SettingsError(format!(
            "{key:?} in {location} is a table, but settings stand in none: take it out"
        ));
    }
    let keys = || table::all().map(|setting| setting.key);
    let hint = match closest_match(key, keys()) {
        Some(suggestion) => format!("did you mean {suggestion:?}?"),
        None => format!("the settings are {}", keys().collect::<Vec<_>>().join(", ")),
    };
    SettingsError(format!("{key:?} in {location} is not a setting; {hint}"))
}

/// The value as a flag would say it.
fn to_flag_value(setting: &Setting, value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => Some(to_decimal(number)),
        DeValue::Float(number) => Some(number.as_str().to_owned()),
        DeValue::Boolean(on) => Some(on.to_string()),
        DeValue::Array(elements) if setting.is_list() => {
            let as_string = |as_string: &DeValue<'_>| match as_string {
                DeValue::String(text) => Some(text.to_string()),
                _ => None,
            };
            let elements: Option<Vec<String>> =
                elements.iter().map(|element| as_string(element.get_ref())).collect();
            elements.map(|elements| elements.join(","))
        }
        _ => None,
    }
}

fn to_decimal(number: &DeInteger<'_>) -> String {
    let parsed = i128::from_str_radix(number.as_str(), number.radix());
    parsed.map_or_else(|_| number.to_string(), |parsed| parsed.to_string())
}

/// `path:line:column`, as editors take it.
fn format_location(path: &Path, text: &str, offset: usize) -> String {
    let before = text.get(..offset).unwrap_or(text);
    let line = before.matches('\n').count() + 1;
    let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
    format!("{}:{line}:{column}", path.display())
}

/// The path as people would write it: relative where it lies under the working directory.
fn relative_path(path: &Path) -> PathBuf {
    let current_dir = std::env::current_dir().unwrap_or_default();
    path.strip_prefix(&current_dir).unwrap_or(path).to_path_buf()
}
