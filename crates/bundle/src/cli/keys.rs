//! `mangrove bundle keygen`, and the files that hold keys.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::{Args, ValueHint};
use command::error::CliError;
use command::output::{print, print_json};

use super::unusable;
use crate::signature::{PublicKey, SigningKey};

const FILE_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, Args)]
pub(super) struct KeygenArgs {
    /// New file for the secret key
    #[arg(value_hint = ValueHint::FilePath)]
    file: PathBuf,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

pub(super) fn generate(KeygenArgs { file: path, json }: &KeygenArgs) -> Result<(), CliError> {
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .map_err(|error| unusable(path, error))?;
    if let Err(error) =
        writeln!(file, "{}", SigningKey::encode(rand::random())).and_then(|()| file.sync_all())
    {
        let _ = fs::remove_file(path);
        return Err(unusable(path, error));
    }
    let public_key = read_signing_key(path)?.public_key().to_string();
    if *json {
        print_json(&serde_json::json!({ "public_key": public_key }))
    } else {
        print(public_key + "\n")
    }
}

fn read_text(path: &Path) -> Result<String, CliError> {
    let mut bytes = Vec::new();
    let size = File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if size.map_err(|error| unusable(path, error))? as u64 > FILE_BYTES_MAX {
        return Err(unusable(path, "a file with keys is limited to 64 KiB"));
    }
    model::text::decode_text(bytes).map_err(|error| unusable(path, error))
}

pub(super) fn read_signing_key(path: &Path) -> Result<SigningKey, CliError> {
    SigningKey::parse(&read_text(path)?)
        .ok_or_else(|| unusable(path, "it is not a secret key from mangrove bundle keygen"))
}

/// Reads one key from each line. A file without keys is an error, because an empty list turns verification off.
pub(super) fn read_public_keys(path: Option<&Path>) -> Result<Vec<PublicKey>, CliError> {
    let Some(path) = path else { return Ok(Vec::new()) };
    let mut keys = Vec::new();
    for (line, number) in read_text(path)?.lines().zip(1..) {
        if let Some(text) = line.split('#').next().filter(|text| !text.trim().is_empty()) {
            keys.push(
                PublicKey::parse(text)
                    .ok_or_else(|| unusable(path, format!("line {number} is not a public key")))?,
            );
        }
    }
    if keys.is_empty() { Err(unusable(path, "it has no public key")) } else { Ok(keys) }
}
