//! The arguments of `mangrove serve`, and its option `--print-config`. The `node` crate runs the node.

use std::path::{Path, PathBuf};

use clap::{Args, ValueHint};
use command::error::CliError;
use command::exit::FatalError;
use command::output::{self, Colour, Screen, TableCell, sanitize};
use serde::Serialize;
use settings::setting::Setting;
use settings::{LoadedSettings, SettingFlags, table};

/// Run one node
///
/// Each setting can be given as a flag (--data-dir), an environment variable (MANGROVE_DATA_DIR) or a key in
/// the settings file (data_dir). Flags override variables, and variables override the file.
#[derive(Debug, Args)]
pub struct ServeArgs {
    /// TOML settings file. mangrove init writes a sample
    #[arg(long, value_name = "FILE", env = "MANGROVE_CONFIG", hide_env_values = true, value_hint = ValueHint::FilePath)]
    config: Option<PathBuf>,

    /// Print the effective settings and the source of each, then exit
    #[arg(long)]
    pub(crate) print_config: bool,

    /// With --print-config, print the settings as JSON
    #[arg(long, requires = "print_config")]
    pub(crate) json: bool,

    #[command(flatten)]
    flags: SettingFlags,

    /// Stop when stdin is closed, so that a node started by `mangrove dev` does not outlive its parent
    #[arg(long, hide = true)]
    pub stop_with_stdin: bool,
}

impl ServeArgs {
    /// Returns the path of the settings file. An empty `--config` means that there is none.
    fn config_path(&self) -> Option<&Path> {
        self.config.as_deref().filter(|path| !path.as_os_str().is_empty())
    }

    /// Returns false if the settings came from a pipe, which cannot be read twice.
    pub fn can_load_settings_again(&self) -> bool {
        self.config_path().is_none_or(Path::is_file)
    }

    pub fn load_settings(&self) -> Result<LoadedSettings, FatalError> {
        settings::load(&self.flags, std::env::vars_os(), self.config_path())
            .map_err(|error| FatalError::InvalidSettings(error.0))
    }
}

/// One setting in the output of `serve --print-config --json`. The serialized field names are a stable
/// interface.
#[derive(Debug, Serialize)]
struct SettingRow {
    key: &'static str,
    /// The value in the syntax of its flag, or null if it is unset.
    value: Option<String>,
    /// One of `default`, `file`, `environment` and `flag`.
    source: &'static str,
    /// The flag, variable or file position that set the value, or null for a default.
    #[serde(rename = "said_by")]
    origin: Option<String>,
    #[serde(skip)]
    display_value: String,
}

impl SettingRow {
    fn new(loaded: &LoadedSettings, setting: &Setting) -> Self {
        let origin = loaded.source_of(setting);
        let value = (setting.format)(&loaded.settings);
        Self {
            key: setting.key,
            display_value: value.clone().unwrap_or_else(|| format!("({})", setting.describe_default())),
            value,
            source: origin.map_or("default", |origin| origin.kind()),
            origin: origin.map(ToString::to_string),
        }
    }

    fn cells(&self) -> Vec<TableCell> {
        let origin = self.origin.as_deref().map_or_else(|| "default".to_owned(), sanitize);
        let colour = if self.origin.is_some() { Colour::Bold } else { Colour::Dim };
        vec![
            TableCell::plain(self.key),
            TableCell::coloured(colour, sanitize(&self.display_value)),
            TableCell::plain(origin),
        ]
    }
}

/// Prints the effective value and the source of every setting.
pub(crate) fn print_config(loaded: &LoadedSettings, json: bool) -> Result<(), CliError> {
    let rows: Vec<SettingRow> = table::all().map(|setting| SettingRow::new(loaded, setting)).collect();
    for warning in &loaded.warnings {
        output::print_stderr(&format!("mangrove: {}", sanitize(warning)));
    }
    if json {
        return output::print_json(&rows);
    }
    let rows = rows.iter().map(SettingRow::cells).collect();
    output::print(Screen::stdout().table(&["setting", "value", "source"], rows))
}
