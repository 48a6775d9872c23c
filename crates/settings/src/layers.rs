//! Loads settings from three layers (the TOML file, the environment and flags, in increasing precedence) and
//! records the source of each value.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};

use clap::builder::{PossibleValue, StringValueParser, TypedValueParser, ValueParser};
use clap::error::Error;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, ValueHint};
use credentials::read_small_file;
use model::text::BOM;
use toml::de::{DeInteger, DeTable, DeValue};
use transport::secret;

use super::setting::{ENV_PREFIX, Setting, SettingGroup};
use super::validation::validate;
use super::values::parse_scope;
use super::values::{absolute_path, closest_match, has_unexpanded_variable};
use super::{AccessFile, FollowerDefaults, Settings, SettingsError, table};

/// The variables that start with `MANGROVE_` but are not node settings.
const NON_SETTING_VARIABLES: [&str; 11] = [
    "MANGROVE_ACCESS_CATALOGUE",
    "MANGROVE_CA",
    "MANGROVE_CLIENT_CERT",
    "MANGROVE_CLIENT_KEY",
    // The build needs this variable, and Cargo also passes it to the binaries that it runs.
    "MANGROVE_COMMIT",
    "MANGROVE_CONFIG",
    "MANGROVE_ENDPOINTS",
    "MANGROVE_FENCE",
    "MANGROVE_LOG",
    "MANGROVE_TOKEN",
    "MANGROVE_TOKEN_FILE",
];

/// In the settings file, a path with this prefix is relative to the file's directory. Other relative paths start at the
/// working directory.
const CONFIG_DIR_PREFIX: &str = "$CONFIG_DIR/";

/// The maximum number of unknown variables listed in a warning.
const LISTED_VARIABLES_MAX: usize = 8;

/// The unparsed text of a setting. Parsing happens after the layers are merged, so that flags, variables and
/// the file all accept the same syntax.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RawValue {
    pub text: String,
    pub source: SettingSource,
}

/// The origin of a setting's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SettingSource {
    /// The name of the flag.
    Flag(String),
    /// The name of the variable.
    Environment(String),
    /// The location in the file, as `path:line:column`.
    File(String),
}

impl SettingSource {
    /// Returns the kind of source for machine-readable output.
    pub fn kind(&self) -> &'static str {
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

/// The raw values from one or more sources, indexed by setting key.
pub type Layer = BTreeMap<&'static str, RawValue>;

/// The settings of a node, together with the source of each value.
#[derive(Debug)]
pub struct LoadedSettings {
    /// The effective settings.
    pub settings: Settings,
    /// The warnings that the caller should log.
    pub warnings: Vec<String>,
    raw_values: Layer,
}

impl LoadedSettings {
    /// Returns the source of the setting's effective value, or `None` if it has its default.
    pub fn source_of(&self, setting: &Setting) -> Option<&SettingSource> {
        self.raw_values.get(setting.key).map(|raw| &raw.source)
    }
}

/// Loads and validates the settings of a node. In decreasing precedence, the sources are `flags`, the
/// `MANGROVE_*` variables in `environment`, the TOML file `config_file`, and the defaults.
///
/// # Errors
/// Returns an error if the file is unreadable, a value is invalid, or the values are inconsistent.
pub fn load(
    flags: &SettingFlags,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    config_file: Option<&Path>,
) -> Result<LoadedSettings, SettingsError> {
    let (mut raw_values, mut warnings) = merge_file_and_environment(environment, config_file)?;
    raw_values.extend(flags.to_layer());
    let mut settings = parse_settings(&raw_values, table::all(), config_file)?;
    if let Some(path) = &settings.follow_token_file {
        add_access_file(&mut raw_values, path, settings.follow_prefix.as_ref())?;
        settings = parse_settings(&raw_values, table::all(), config_file)?;
    }
    // A follower usually shares its machine with an application, so it takes little memory by default.
    if settings.is_follower() && !raw_values.contains_key("cache_memory") {
        settings.cache_memory = super::memory::CACHE_BYTES_MIN;
    }
    if raw_values.contains_key("body_memory_max") && !raw_values.contains_key("response_memory_max") {
        settings.response_memory_max = settings.body_memory_max;
    }
    // An empty flag usually comes from an unset shell variable. The node would create a cluster of its own.
    if !settings.is_follower()
        && raw_values.get("follow").is_some_and(|raw| matches!(raw.source, SettingSource::Flag(_)))
    {
        return Err(SettingsError(
            "--follow is empty: list the URLs of the seeds, or remove it to run a member".to_owned(),
        ));
    }
    validate(&settings, &|key| describe_source(&raw_values, key))?;
    let is_plain = |url: &String| url.starts_with("http://");
    if settings.relay.as_ref().is_some_and(is_plain) && !settings.follow.iter().any(is_plain) {
        warnings.push(
            "the seeds use HTTPS but this relay does not, so followers that the seeds redirect to it cannot use it: \
             set http_cert and http_key, and change relay to https://"
                .to_owned(),
        );
    }
    if settings.staleness_max.is_some_and(|max| max < 3 * settings.follow_heartbeat) {
        warnings.push(
            "staleness_max is less than three times follow_heartbeat, so this follower may refuse reads although \
             it is healthy"
                .to_owned(),
        );
    }
    if let Some(limit) = super::memory::memory_limit().filter(|limit| settings.cache_memory > *limit) {
        warnings.push(format!(
            "cache_memory exceeds the {} MiB that are available to this process, so the node may run out of memory",
            limit >> 20
        ));
    }
    Ok(LoadedSettings { settings, warnings, raw_values })
}

/// Takes the settings that are not set from the follower's token file, if that is an access file. Fails if the file's
/// token does not allow `requested_scope`.
fn add_access_file(
    raw_values: &mut Layer,
    path: &Path,
    requested_scope: Option<&model::Scope>,
) -> Result<(), SettingsError> {
    let Some(token_file) = raw_values.get("follow_token_file").cloned() else { return Ok(()) };
    match AccessFile::read(path) {
        Ok(Some((file, FollowerDefaults { catalogue, scope }))) => {
            if let Some(text) = scope {
                if let Some((requested, allowed)) = requested_scope.zip(parse_scope(&text).ok())
                    && !allowed.includes(requested)
                {
                    return Err(SettingsError(format!(
                        "{} is {requested}, but the token in {} may follow only {allowed}: remove the setting, narrow it, \
                         or create another token",
                        describe_source(raw_values, "follow_prefix"),
                        path.display()
                    )));
                }
                raw_values
                    .entry("follow_prefix")
                    .or_insert(RawValue { text, source: token_file.source.clone() });
            }
            let seeds = RawValue { text: file.endpoints.join(","), source: token_file.source.clone() };
            raw_values.entry("follow").or_insert(seeds);
            if let Some(text) = catalogue {
                let prefixes = RawValue { text, source: token_file.source.clone() };
                raw_values.entry("catalogue_prefix").or_insert(prefixes);
            }
            if file.ca_pem.is_some() {
                raw_values.entry("follow_ca").or_insert(token_file);
            }
            Ok(())
        }
        Err(reason) if !raw_values.contains_key("follow") => Err(SettingsError(format!(
            "{} cannot be used: {reason}; create the file with: mangrove token new NAME --follow --access-file FILE",
            describe_source(raw_values, "follow_token_file")
        ))),
        // The follower reports an unusable token file when it starts.
        _ => Ok(()),
    }
}

/// Parses `text` as the settings file at `path`, without flags or variables.
///
/// # Errors
/// Fails like [`load`], but does not check that the values are consistent.
pub fn parse_file_text(text: &str, path: &Path) -> Result<Settings, SettingsError> {
    parse_settings(&text_layer(text, path)?, table::all(), Some(path))
}

/// Loads only `http` and `http_cert` from the environment and the file, so that client commands can find the
/// node on this machine. All other settings keep their defaults.
///
/// # Errors
/// Fails like [`load`], but does not check that the values are consistent.
pub fn load_http_settings(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    config_file: Option<&Path>,
) -> Result<Settings, SettingsError> {
    parse_settings(
        &merge_file_and_environment(environment, config_file)?.0,
        ["http", "http_cert"].into_iter().filter_map(Setting::find),
        config_file,
    )
}

/// Returns the file's values overridden by the environment's, and any warnings about the environment.
fn merge_file_and_environment(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
    config_file: Option<&Path>,
) -> Result<(Layer, Vec<String>), SettingsError> {
    let mut raw_values = config_file.map(file_layer).transpose()?.unwrap_or_default();
    let (variables, warnings) = environment_layer(environment)?;
    raw_values.extend(variables);
    Ok((raw_values, warnings))
}

/// Parses the raw values of the `selected` settings and applies them to the defaults.
fn parse_settings(
    raw_values: &Layer,
    selected: impl Iterator<Item = &'static Setting>,
    config_file: Option<&Path>,
) -> Result<Settings, SettingsError> {
    let mut settings = Settings::default();
    for setting in selected {
        let Some(RawValue { text, source }) = raw_values.get(setting.key) else { continue };
        let text_in_config_dir = trim_value(text)
            .strip_prefix(CONFIG_DIR_PREFIX)
            .filter(|_| setting.is_path() && matches!(source, SettingSource::File(_)));
        let value = match text_in_config_dir.zip(config_file) {
            Some((rest, file)) => path_beside(file, rest)?,
            None => trim_value(text).to_owned(),
        };
        // Reject a path such as `$HOME/x`, because nothing expands it. Flags are exempt, because the shell
        // has already expanded their variables.
        let is_unexpanded_path = setting.is_path()
            && !matches!(source, SettingSource::Flag(_))
            && has_unexpanded_variable(text_in_config_dir.unwrap_or(&value));
        let parsed = if is_unexpanded_path { None } else { (setting.parse)(&mut settings, &value) };
        parsed.ok_or_else(|| {
            let is_sensitive = setting.is_secret() || secret::contains_secret(text);
            let displayed = if is_sensitive {
                "set to a value that is not shown".to_owned()
            } else {
                format!("{text:?}")
            };
            SettingsError(format!(
                "{} is {displayed}, but it must be {}",
                describe_source(raw_values, setting.key),
                setting.describe_expected()
            ))
        })?;
    }
    Ok(settings)
}

/// Returns the absolute path of `name` in the directory of the settings file.
fn path_beside(config_file: &Path, name: &str) -> Result<String, SettingsError> {
    let path = absolute_path(config_file).with_file_name(name.trim_start_matches('/'));
    path.into_os_string().into_string().map_err(|path| {
        SettingsError(format!("{path:?} is not valid UTF-8: move the settings file to another directory"))
    })
}

/// Removes the surrounding whitespace and byte order marks that an editor may have left.
fn trim_value(text: &str) -> &str {
    text.trim_matches(|character: char| character.is_whitespace() || BOM.contains(character))
}

/// Returns the flag, variable or file location that set `key`, for use in error messages.
fn describe_source(raw_values: &Layer, key: &str) -> String {
    match raw_values.get(key).map(|raw| &raw.source) {
        None => format!("the default of {key}"),
        Some(SettingSource::File(location)) => format!("{key} in {location}"),
        Some(source) => source.to_string(),
    }
}

/// Returns the settings in the environment, and warnings about unknown `MANGROVE_*` variables. Unknown
/// variables are not errors, because container platforms define some themselves. Those of Kubernetes cause no
/// warning either.
fn environment_layer(
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<(Layer, Vec<String>), SettingsError> {
    let (mut layer, mut warnings, mut unknown_variables) = (Layer::new(), Vec::new(), Vec::new());
    let environment: Vec<(OsString, OsString)> = environment.into_iter().collect();
    let services: Vec<String> = environment
        .iter()
        .filter_map(|(variable, _)| Some(variable.to_str()?.strip_suffix("_SERVICE_HOST")?.to_owned()))
        .collect();
    for (variable, value) in environment {
        let Ok(variable) = variable.into_string() else { continue };
        // The first variable of an environment file may start with a byte order mark.
        let variable = variable.trim_start_matches(BOM).to_owned();
        let Some(key) = variable.strip_prefix(ENV_PREFIX) else { continue };
        if let Some(setting) = table::all().find(|setting| setting.env_var() == variable) {
            let text = value.into_string().map_err(|value| {
                let displayed =
                    if setting.is_secret() { String::new() } else { format!("{value:?}, which is ") };
                SettingsError(format!("{variable} is {displayed}not valid UTF-8: correct it"))
            })?;
            layer.insert(setting.key, RawValue { text, source: SettingSource::Environment(variable) });
        } else if !NON_SETTING_VARIABLES.contains(&variable.as_str())
            && !is_service_link(&variable, &services)
        {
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

/// Returns whether `variable` is one of those that Kubernetes defines for each of `services`, such as
/// `MANGROVE_CLIENT_SERVICE_PORT` and `MANGROVE_CLIENT_PORT_7710_TCP` for `MANGROVE_CLIENT`.
fn is_service_link(variable: &str, services: &[String]) -> bool {
    let mut suffixes = services.iter().filter_map(|service| variable.strip_prefix(service.as_str()));
    suffixes
        .any(|suffix| suffix == "_PORT" || suffix.starts_with("_PORT_") || suffix.starts_with("_SERVICE_"))
}

/// Returns a single warning that lists the unknown variables. One warning per variable would be noisy,
/// because a container platform may define seven variables for one service.
fn unknown_variables_warning(mut unknown_variables: Vec<String>) -> Option<String> {
    unknown_variables.sort();
    let omitted = unknown_variables.len().saturating_sub(LISTED_VARIABLES_MAX);
    unknown_variables.truncate(LISTED_VARIABLES_MAX);
    let names = unknown_variables.join(", ");
    let suffix = if omitted > 0 { format!(" and {omitted} more") } else { String::new() };
    (!names.is_empty()).then(|| {
        format!(
            "ignored variables that are not settings: {names}{suffix} (container platforms set variables that begin with the name of a \
             service)"
        )
    })
}

/// The unparsed settings that were given as flags of `mangrove serve`. The flags are generated from the
/// settings table.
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
    pub fn from_pairs(pairs: &[(&'static str, &str)]) -> Self {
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
    let default_note = match setting.describe_default() {
        // A boolean flag that needs no value is off by default, so its help omits the default.
        _ if setting.allows_bare_flag() => String::new(),
        default => format!(" [default: {default}]"),
    };
    // The choices already appear in the value name, so the help does not repeat them.
    let accepted_values = setting.accepted_values_help().filter(|_| setting.choices().is_empty());
    let accepted_values =
        accepted_values.map(|accepted_values| format!(". {accepted_values}")).unwrap_or_default();
    let argument = Arg::new(setting.key)
        .long(setting.key.replace('_', "-"))
        .value_name(setting.value_name)
        .help(format!("{}{default_note}", setting.summary))
        .long_help(format!("{}{accepted_values}{default_note}", setting.summary))
        .value_parser(ValueParser::new(SettingValueParser(setting)))
        // The choices already appear in the value name.
        .hide_possible_values(true)
        .action(if setting.is_list() { ArgAction::Append } else { ArgAction::Set });
    let argument = match setting.group {
        SettingGroup::Node => argument,
        group => argument.help_heading(group.title()),
    };
    if setting.allows_bare_flag() {
        return argument.num_args(0..=1).default_missing_value("on");
    }
    match setting.value_name {
        "DIR" => argument.value_hint(ValueHint::DirPath),
        "FILE" => argument.value_hint(ValueHint::FilePath),
        _ => argument,
    }
}

/// A clap parser that accepts any string but offers the setting's choices to shell completion. The value is
/// validated later, so that flags produce the same error messages as variables and the file.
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

/// Reads the TOML settings file, in which every setting is a top-level key. Errors include the line and
/// column.
fn file_layer(path: &Path) -> Result<Layer, SettingsError> {
    let display_path = relative_path(path);
    let text = read_text(path).map_err(|reason| {
        SettingsError(format!(
            "the settings file {} cannot be read: {reason}; correct --config or MANGROVE_CONFIG, or create one with: \
             mangrove init",
            display_path.display()
        ))
    })?;
    text_layer(&text, &display_path)
}

fn text_layer(text: &str, display_path: &Path) -> Result<Layer, SettingsError> {
    let locate = |offset: usize| format_location(display_path, text, offset);
    let document = DeTable::parse(text).map_err(|error| {
        let location = locate(error.span().map_or(0, |span| span.start));
        let message: Vec<&str> = error.message().split_whitespace().collect();
        SettingsError(format!("{location} is not valid TOML: {}", message.join(" ")))
    })?;
    // Entries are processed in file order, so that the first error in the file is the one reported.
    let mut entries: Vec<_> = document.get_ref().iter().collect();
    entries.sort_by_key(|(key, _)| key.span().start);
    let mut layer = Layer::new();
    for (key, value) in entries {
        let location = locate(key.span().start);
        let (key, value) = (key.get_ref().as_ref(), value.get_ref());
        let setting = Setting::find(key).ok_or_else(|| unknown_key_error(key, value, &location))?;
        if setting.is_secret() {
            return Err(SettingsError(format!(
                "{key} in {location} is a secret, which anyone who reads the settings file can see: move it to a separate file and \
                 set {key}_file to that file's path"
            )));
        }
        let text = to_flag_value(setting, value).ok_or_else(|| {
            let expected =
                if setting.is_list() { "a list or a comma-separated string" } else { "a single value" };
            SettingsError(format!("{key} in {location} has the wrong type: expected {expected}"))
        })?;
        layer.insert(setting.key, RawValue { text, source: SettingSource::File(location) });
    }
    Ok(layer)
}

fn read_text(path: &Path) -> Result<String, String> {
    model::text::decode_text(read_small_file(path)?).map_err(|error| error.to_string())
}

fn unknown_key_error(key: &str, value: &DeValue<'_>, location: &str) -> SettingsError {
    if matches!(value, DeValue::Table(_)) {
        return SettingsError(format!(
            "{key:?} in {location} is a table, but all settings are top-level keys: remove the table header"
        ));
    }
    let keys = || table::all().map(|setting| setting.key);
    let hint = match closest_match(key, keys()) {
        Some(suggestion) => format!("did you mean {suggestion:?}?"),
        None => format!("the settings are {}", keys().collect::<Vec<_>>().join(", ")),
    };
    SettingsError(format!("{key:?} in {location} is not a setting; {hint}"))
}

/// Converts a TOML value to the text that would be passed to the equivalent flag. Returns `None` if the value
/// has the wrong type for the setting.
fn to_flag_value(setting: &Setting, value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => Some(to_decimal(number)),
        DeValue::Float(number) => Some(number.as_str().to_owned()),
        DeValue::Boolean(on) => Some(on.to_string()),
        DeValue::Array(elements) if setting.is_list() => {
            let as_string = |element: &DeValue<'_>| match element {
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

/// Formats a byte offset as `path:line:column`, which editors understand.
fn format_location(path: &Path, text: &str, offset: usize) -> String {
    let before = text.get(..offset).unwrap_or(text);
    let line = before.matches('\n').count() + 1;
    let column = before.rsplit('\n').next().unwrap_or_default().chars().count() + 1;
    format!("{}:{line}:{column}", path.display())
}

/// Returns `path` relative to the working directory if it is inside that directory, and otherwise unchanged.
fn relative_path(path: &Path) -> PathBuf {
    let current_dir = std::env::current_dir().unwrap_or_default();
    path.strip_prefix(&current_dir).unwrap_or(path).to_path_buf()
}
