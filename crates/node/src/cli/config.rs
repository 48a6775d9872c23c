//! `mangrove serve --print-config` and `mangrove init`: the settings of a node, seen and written down.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::{Args, ValueHint};
use command::outlet::{Outlet, is_stdout};
use serde::Serialize;

use super::error::CliError;
use super::output::{self, Colour, Coloured, Screen, harmless};
use crate::settings::setting::Setting;
use crate::settings::{Loaded, commented, table};

/// One setting of `serve --print-config --json`.
#[derive(Debug, Serialize)]
pub(crate) struct Row {
    key: &'static str,
    /// As a flag would say it; null for no value.
    value: Option<String>,
    /// default, file, environment or flag.
    source: &'static str,
    /// The flag, the variable, or the file with line and column; null for a default.
    said_by: Option<String>,
    #[serde(skip)]
    shown: String,
}

impl Row {
    fn new(loaded: &Loaded, setting: &Setting) -> Self {
        let by = loaded.said_by(setting);
        let value = (setting.show)(&loaded.settings);
        Self {
            key: setting.key,
            shown: value.clone().unwrap_or_else(|| format!("({})", setting.default_shown())),
            value,
            source: by.map_or("default", |by| by.kind()),
            said_by: by.map(ToString::to_string),
        }
    }

    fn cells(&self) -> Vec<Coloured> {
        let by = self.said_by.as_deref().map_or_else(|| "default".to_owned(), harmless);
        let colour = if self.said_by.is_some() { Colour::Bold } else { Colour::Dim };
        vec![Coloured::plain(self.key), Coloured::of(colour, harmless(&self.shown)), Coloured::plain(by)]
    }
}

/// Shows what holds and who said it.
pub(crate) fn print(loaded: &Loaded, json: bool) -> Result<(), CliError> {
    let rows: Vec<Row> = table::all().map(|setting| Row::new(loaded, setting)).collect();
    for warning in &loaded.warnings {
        output::say(&format!("mangrove: {}", harmless(warning)));
    }
    if json {
        return output::print_json(&rows);
    }
    let rows = rows.iter().map(Row::cells).collect();
    output::print(Screen::stdout().table(&["setting", "value", "said by"], rows))
}

/// Write a settings file for serve, with every setting explained
#[derive(Debug, Args)]
pub(crate) struct Init {
    /// The file to write; - is stdout
    #[arg(value_name = "FILE", default_value = "mangrove.toml", value_hint = ValueHint::FilePath)]
    file: PathBuf,

    /// Replace a file that is there
    #[arg(long)]
    force: bool,
}

pub(crate) fn init(arguments: &Init) -> Result<(), CliError> {
    let path = &arguments.file;
    if is_stdout(path) {
        return output::print(commented::file());
    }
    write(path, arguments.force)?;
    output::say(&format!(
        "wrote {path}; start a node with it: mangrove serve --config {path}",
        path = path.display()
    ));
    Ok(())
}

/// Writes the whole file or none of it.
fn write(path: &Path, force: bool) -> Result<(), CliError> {
    let failed = |error: std::io::Error| match error.kind() {
        ErrorKind::AlreadyExists => CliError::Refused(format!(
            "{} is there already: name another file, or add --force",
            path.display()
        )),
        _ => CliError::Refused(format!("{} cannot be written: {error}", path.display())),
    };
    // Readable for the user that the node will run as; it holds no secrets.
    let mut file = Outlet::open(path, 0o666).map_err(CliError::Refused)?;
    file.write(commented::file().as_bytes()).and_then(|()| file.keep(force)).map_err(failed)
}
