//! `mangrove put`: writes one value.

use std::ffi::{OsStr, OsString};
use std::io::{IsTerminal, Read};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use clap::{Args, ValueHint};
use client::{Part, PutOptions, Update};
use command::error::CliError;
use command::output;
use serde::Serialize;
use settings::VALUE_BYTES_LIMIT;

use crate::arguments::keys::{self, NonOptionParser};
use crate::arguments::options::{PartArgs, WriteArgs, WriteQuorumArgs};
use crate::endpoint::EndpointArgs;
use crate::formats::content_type::guess_content_type;
use crate::operations::update;

/// Write a value or a hash field from an argument, a file or stdin, or add an element to a set
#[derive(Debug, Args)]
pub(crate) struct PutArgs {
    /// The key, percent-encoded as in the output of mangrove list
    #[arg(value_name = "KEY", value_parser = NonOptionParser, allow_hyphen_values = true)]
    key: OsString,

    /// The value. If neither VALUE nor --file is given, it is read from stdin. If it looks like an option,
    /// put -- before it
    #[arg(value_name = "VALUE", conflicts_with_all = ["file", "element"], value_parser = NonOptionParser, allow_hyphen_values = true)]
    value: Option<OsString>,

    /// Read the value from this file, or - for stdin
    #[arg(long, value_name = "FILE", value_hint = ValueHint::FilePath, conflicts_with = "element")]
    file: Option<PathBuf>,

    /// Content type of the value. With --file, the default is guessed from the file name
    #[arg(long, value_name = "TYPE", conflicts_with = "part")]
    content_type: Option<String>,

    /// Context token from an earlier get. The write replaces only the values that the get returned, and keeps
    /// newer ones
    #[arg(long, value_name = "TOKEN", conflicts_with = "part")]
    context: Option<String>,

    /// Expire the value after this duration, such as 30s, 5m (minutes), 12h or 7d [default: never]
    #[arg(long, value_name = "DURATION", value_parser = http_api::parse_duration, allow_hyphen_values = true, conflicts_with = "part")]
    ttl: Option<Duration>,

    #[command(flatten)]
    part: PartArgs,
    #[command(flatten)]
    options: WriteArgs,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// The output of `put --json`.
#[derive(Serialize)]
struct PutView {
    key: String,
    bytes: usize,
    etag: String,
    siblings: usize,
    /// The expiry time in RFC 3339 format.
    expires: Option<String>,
    /// The context token, or null if the key has other siblings.
    context: Option<String>,
    /// The fencing token of a decided write. It is a string, because it exceeds 2^53.
    #[serde(with = "api::text::optional", skip_serializing_if = "Option::is_none")]
    fence: Option<u64>,
}

pub(crate) async fn run(arguments: PutArgs) -> Result<(), CliError> {
    let key = keys::parse_key(&arguments.key)?;
    let remote = arguments.endpoints.connect()?;
    let part = arguments.part.parse()?;
    if let Some(Part::Element(name)) = part {
        return update::apply(&remote, &key, &Update::AddElement(name), arguments.options, arguments.json)
            .await;
    }
    if let Some(value) = &arguments.value {
        warn_of_file_name(value);
    }
    let (value, guessed_type) = match (arguments.value, arguments.file) {
        (Some(value), _) => (Bytes::from(value.into_vec()), None),
        (None, Some(path)) if path != Path::new("-") => (read_file(&path)?, Some(guess_content_type(&path))),
        (None, _) => (read_stdin()?, None),
    };
    if let Some(Part::Field(name)) = part {
        return update::apply(
            &remote,
            &key,
            &Update::SetField { name, value },
            arguments.options,
            arguments.json,
        )
        .await;
    }
    let bytes = value.len();
    let content_type = arguments.content_type.or(guessed_type.map(str::to_owned));
    let (context, ttl) = (arguments.context, arguments.ttl);
    let explain_error = arguments.options.error_explainer();
    let WriteArgs { quorum: WriteQuorumArgs { w, timeout }, if_match, if_none_match } = arguments.options;
    // `add: false` replaces the existing values instead of adding a sibling. `w` is the write quorum.
    let options = PutOptions { content_type, context, ttl, add: false, w, timeout, if_match, if_none_match };
    let written = remote.client.put_with(&key, value, &options).await.map_err(explain_error)?;
    if arguments.json {
        let client::Written { etag, siblings, expires, context, fence, .. } = written;
        return output::print_json(&PutView {
            key: key.to_percent(),
            bytes,
            etag,
            siblings,
            expires,
            context,
            fence,
        });
    }
    if written.siblings > 1 {
        output::print_stderr(&format!(
            "{key} now has {} siblings; see them with: mangrove get --siblings {key}",
            written.siblings
        ));
    }
    Ok(())
}

/// Warns of a VALUE that curl or Consul would take for a file or for stdin.
fn warn_of_file_name(value: &OsStr) {
    let text = value.to_string_lossy();
    if text == "-" {
        output::warn_at_terminal("the value is the character '-'; to read it from stdin, omit VALUE");
    } else if text.strip_prefix('@').is_some_and(|name| name == "-" || Path::new(name).is_file()) {
        output::warn_at_terminal(
            "the value is this text with its '@'; to store the contents of a file, use --file FILE",
        );
    }
}

fn read_file(path: &Path) -> Result<Bytes, CliError> {
    let read_error = |error| CliError::Refused(format!("{} cannot be read: {error}", path.display()));
    read_limited(std::fs::File::open(path).map_err(read_error)?, &path.display().to_string())
}

fn read_stdin() -> Result<Bytes, CliError> {
    let stdin = std::io::stdin().lock();
    if stdin.is_terminal() {
        output::print_stderr("reading the value from the terminal; press Ctrl-D to finish");
    }
    read_limited(stdin, "stdin")
}

/// Reads all of `input`. Fails if it exceeds the largest value size that a cluster can be configured to
/// accept.
fn read_limited(input: impl Read, source_name: &str) -> Result<Bytes, CliError> {
    let mut value = Vec::new();
    input
        .take(VALUE_BYTES_LIMIT + 1)
        .read_to_end(&mut value)
        .map_err(|error| CliError::Refused(format!("{source_name} cannot be read: {error}")))?;
    if value.len() as u64 > VALUE_BYTES_LIMIT {
        return Err(CliError::Refused(format!(
            "{source_name} is larger than 16 MiB, the upper limit for any cluster"
        )));
    }
    Ok(Bytes::from(value))
}
