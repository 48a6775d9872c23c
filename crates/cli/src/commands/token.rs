//! `mangrove token`: manages the access tokens that authorize HTTP clients.

mod destination;
mod revoke;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand, ValueHint};
use client::{AccessTokenOptions, FollowRight, Scope};
use command::error::CliError;
use command::explain::explain_write_error;
use command::output::{self, Screen, TableCell, sanitize};
use settings::read_small_file;
use transport::access_token::{AccessToken, OPERATOR_NAME};
use transport::secret::Secrets;

use self::destination::DestinationArgs;
use crate::arguments::keys::file_error;
use crate::endpoint::EndpointArgs;

/// Create, list, rotate and revoke access tokens, for nodes with --require-token
#[derive(Debug, Args)]
pub(crate) struct TokenArgs {
    #[command(subcommand)]
    command: TokenCommand,
}

#[derive(Debug, Subcommand)]
enum TokenCommand {
    New(NewTokenArgs),
    List(ListTokensArgs),
    Rotate(RotateTokenArgs),
    Revoke(RevokeTokenArgs),
    Operator(OperatorTokenArgs),
}

/// The value that clap supplies if `--read` or `--write` has no prefix. A lone `%` is invalid
/// percent-encoding, so it cannot be a real prefix.
const ALL_KEYS: &str = "%";

const LIFETIME_MAX: Duration = Duration::from_secs(36_525 * 24 * 60 * 60);

/// Parses a prefix. An empty prefix is rejected, because it usually comes from an unset shell variable.
fn parse_prefix(text: &str) -> Result<String, String> {
    match text {
        ALL_KEYS => Ok(String::new()),
        "" => Err("the prefix is empty; omit it to allow all keys".to_owned()),
        prefix => Ok(prefix.to_owned()),
    }
}

/// Parses a lifetime or an overlap, which has the limit of any TTL.
fn parse_lifetime(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(duration) if duration > LIFETIME_MAX => Err("the limit is 100 years".to_owned()),
        result => result.map_err(|error| error.to_string()),
    }
}

/// Create an access token and print it. It cannot be shown again
///
/// Every token can see the cluster's status and metrics. --read and --write grant access to the keys with a
/// prefix, or to all keys. For example, this token can read everything and write under app/: mangrove token
/// new web --read --write app/
///
/// A majority of the members must be reachable.
#[derive(Debug, Args)]
struct NewTokenArgs {
    /// Name of the token: letters, digits, '.', '_' and '-', not starting with '.'
    name: String,

    /// Allow reading keys with this percent-encoded prefix, or all keys if PREFIX is omitted. May be repeated
    #[arg(long, value_name = "PREFIX", num_args = 0..=1, default_missing_value = ALL_KEYS, value_parser = parse_prefix)]
    read: Vec<String>,

    /// Allow writing and deleting keys with this prefix, or all keys if PREFIX is omitted. May be repeated
    #[arg(long, value_name = "PREFIX", num_args = 0..=1, default_missing_value = ALL_KEYS, value_parser = parse_prefix)]
    write: Vec<String>,

    /// Allow everything, including managing members, repairs, imports and tokens
    #[arg(long, conflicts_with_all = ["read", "write"])]
    admin: bool,

    /// Allow a follower to replicate all data with this token. A prefix in --read does not limit that
    #[arg(long, conflicts_with_all = ["write", "admin", "relay"])]
    follow: bool,

    /// Like --follow, but only for the keys with these percent-encoded prefixes. It also limits --relay. May be repeated
    #[arg(long, value_name = "PREFIX,...", conflicts_with_all = ["write", "admin"])]
    follow_prefix: Vec<String>,

    /// Like --follow, and also allow other followers to be sent to this one
    #[arg(long, conflicts_with_all = ["write", "admin"])]
    relay: bool,

    /// Allow an agent to report its state for the bundles that --read covers
    #[arg(long, requires = "read")]
    report: bool,

    /// Expire the token after this duration, such as 90d
    #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
    ttl: Option<Duration>,

    #[command(flatten)]
    destination: DestinationArgs,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// Replace an access token, and keep the previous one valid for a while
///
/// The new token has the same name and permissions. Give it to all clients before the overlap ends. A majority of the
/// members must be reachable.
#[derive(Debug, Args)]
struct RotateTokenArgs {
    /// Name of the token
    name: String,

    /// How long the previous token stays valid, unless it expires earlier. 0s ends it now
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse_lifetime)]
    overlap: Duration,

    /// Expire the new token after this duration [default: the lifetime of the previous token]
    #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
    ttl: Option<Duration>,

    #[command(flatten)]
    destination: DestinationArgs,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// List valid access tokens
#[derive(Debug, Args)]
struct ListTokensArgs {
    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// Revoke an access token on all members
///
/// The exit code is 1 if no majority of the members has confirmed the revocation. Repeat the command then.
#[derive(Debug, Args)]
struct RevokeTokenArgs {
    /// Name of the token
    name: String,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// Print the operator token, which is derived from the cluster secret. It allows everything, including
/// creating other tokens
///
/// It is valid for as long as the secret is in use. Example: export MANGROVE_TOKEN=$(mangrove token operator
/// /etc/mangrove/secret)
#[derive(Debug, Args)]
struct OperatorTokenArgs {
    /// The file with the cluster secret
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    secret_file: PathBuf,
}

pub(crate) async fn run(arguments: TokenArgs) -> Result<(), CliError> {
    match arguments.command {
        TokenCommand::New(arguments) => create_access_token(arguments).await,
        TokenCommand::List(arguments) => list_access_tokens(arguments).await,
        TokenCommand::Rotate(arguments) => rotate_access_token(arguments).await,
        TokenCommand::Revoke(RevokeTokenArgs { name, endpoints }) => {
            // Accept the token itself in place of its name, because the user may have only the token.
            let name = AccessToken::parse(&name).map_or(name, |access_token| access_token.name);
            revoke::run(&name, &endpoints).await
        }
        TokenCommand::Operator(OperatorTokenArgs { secret_file }) => print_operator_token(&secret_file),
    }
}

async fn create_access_token(arguments: NewTokenArgs) -> Result<(), CliError> {
    let NewTokenArgs {
        name,
        read,
        write,
        admin,
        follow,
        follow_prefix,
        relay,
        report,
        ttl,
        destination,
        endpoints,
    } = arguments;
    let scope = (!follow_prefix.is_empty())
        .then(|| settings::values::parse_scope(&follow_prefix.join(",")))
        .transpose();
    let scope = scope
        .map_err(|reason| CliError::Refused(sanitize(&format!("--follow-prefix is invalid: {reason}"))))?;
    let follow = if relay {
        Some(FollowRight::Relay)
    } else if follow || scope.is_some() {
        Some(FollowRight::Leaf)
    } else {
        None
    };
    let options = AccessTokenOptions { read, write, admin, follow, scope, report, ttl };
    let remote = endpoints.connect()?;
    let destination = destination.open(endpoints.addresses(), remote.ca_pem().as_deref())?;
    let created = remote.client.make_token(&name, &options).await.map_err(explain_write_error)?;
    if let Some(scope) = &options.scope {
        warn_about_reads_outside(scope, &options.read, &name);
    } else if follow.is_some() && !options.read.is_empty() && !options.read.contains(&String::new()) {
        output::print_stderr(&format!(
            "warning: --read does not limit replication, so a client with the token {name} can copy all keys; \
             --follow-prefix does"
        ));
    }
    destination.deliver(&created)
}

fn warn_about_reads_outside(scope: &Scope, read: &[String], name: &str) {
    if read.iter().any(|text| model::prefix_from_percent(text).is_ok_and(|prefix| !scope.covers(&prefix))) {
        output::print_stderr(&format!(
            "warning: --read exceeds --follow-prefix, so a client with the token {name} can read other keys at the members"
        ));
    }
}

async fn rotate_access_token(arguments: RotateTokenArgs) -> Result<(), CliError> {
    let RotateTokenArgs { name, overlap, ttl, destination, endpoints } = arguments;
    // A token that is given in place of its name must not end up in a URL or a log.
    let name = AccessToken::parse(name.trim()).map_or(name, |access_token| access_token.name);
    service::check_access_token_name(&name).map_err(|error| CliError::Refused(error.to_string()))?;
    if name == OPERATOR_NAME {
        let reason = "the operator token changes only with the cluster secret (docs/operate/credentials.md#replace-the-secret)";
        return Err(CliError::Refused(reason.to_owned()));
    }
    let remote = endpoints.connect()?;
    let destination = destination.open(endpoints.addresses(), remote.ca_pem().as_deref())?;
    let client = remote.client;
    let rotated = client.rotate_token(&name, Some(overlap), ttl).await.map_err(explain_write_error)?;
    destination.deliver(&rotated)?;
    let current = rotated
        .view
        .expires
        .map_or_else(|| "never expires".to_owned(), |time| format!("expires at {}", sanitize(&time)));
    let previous = match overlap {
        Duration::ZERO => "is refused by each node that has received the rotation".to_owned(),
        _ => format!("stays valid for at most {}", humantime::format_duration(overlap)),
    };
    output::print_stderr(&format!("the new token {current}, and the previous one {previous}"));
    Ok(())
}

async fn list_access_tokens(arguments: ListTokensArgs) -> Result<(), CliError> {
    let access_tokens = arguments.endpoints.connect()?.client.tokens().await?;
    if arguments.json {
        return output::print_json(&access_tokens);
    }
    let row = |access_token: &client::AccessToken| {
        let time_or =
            |time: &Option<String>, fallback: &str| time.clone().unwrap_or_else(|| fallback.to_owned());
        let cells = [
            access_token.name.clone(),
            describe_permissions(access_token),
            // `made` is the creation time.
            time_or(&access_token.made, "?"),
            time_or(&access_token.expires, "never"),
        ];
        cells.iter().map(|text| TableCell::plain(sanitize(text))).collect()
    };
    let header = ["name", "permissions", "created", "expires"];
    output::print(Screen::stdout().table(&header, access_tokens.iter().map(row).collect()))
}

/// Describes the token's permissions as a phrase that can follow "may".
fn describe_permissions(access_token: &client::AccessToken) -> String {
    if access_token.admin {
        return "do everything except follow".to_owned();
    }
    let describe_grant = |verb: &str, prefixes: &[String]| {
        let prefixes: Vec<&str> = prefixes.iter().map(String::as_str).collect();
        match prefixes.as_slice() {
            [] => None,
            granted if granted.contains(&"") => Some(format!("{verb} all keys")),
            granted => Some(format!("{verb} {}", granted.join(", "))),
        }
    };
    let data = access_token
        .scope
        .as_ref()
        .map_or_else(|| "all data".to_owned(), |scope| format!("only {}", scope.join(", ")));
    let follow_grant = access_token.follow.map(|right| match right {
        FollowRight::Leaf => format!("follow (replicate {data})"),
        FollowRight::Relay => format!("follow and relay (replicate {data} and pass it on)"),
    });
    let parts: Vec<String> = [
        follow_grant,
        describe_grant("read", &access_token.read),
        describe_grant("write", &access_token.write),
        access_token.report.then(|| "report".to_owned()),
    ]
    .into_iter()
    .flatten()
    .collect();
    if parts.is_empty() { "see the cluster and its metrics".to_owned() } else { parts.join("; ") }
}

fn print_operator_token(path: &Path) -> Result<(), CliError> {
    let invalid_file = |reason: String| file_error("the file", path, &reason);
    let file = read_small_file(path).map_err(|error| invalid_file(format!("cannot be read: {error}")))?;
    let text =
        model::text::decode_text(file).map_err(|error| invalid_file(format!("cannot be used: {error}")))?;
    let secrets = Secrets::parse(&text).map_err(|error| invalid_file(format!("cannot be used: {error}")))?;
    output::print(format!("{}\n", AccessToken::operator(secrets.primary()).encode()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_prefix_means_all_keys_and_empty_prefix_is_rejected() {
        assert_eq!(
            (parse_prefix(ALL_KEYS), parse_prefix("app/")),
            (Ok(String::new()), Ok("app/".to_owned()))
        );
        assert!(parse_prefix("").is_err());
    }

    #[test]
    fn describes_token_permissions() {
        let describe = |read: &[&str], write: &[&str], admin, follow| {
            let to_strings = |prefixes: &[&str]| prefixes.iter().map(|prefix| (*prefix).to_owned()).collect();
            let mut token = client::AccessToken::new("a".to_owned());
            token.read = to_strings(read);
            token.write = to_strings(write);
            token.admin = admin;
            token.follow = follow;
            describe_permissions(&token)
        };
        assert_eq!(describe(&["", "a/"], &["app/", "b/"], false, None), "read all keys; write app/, b/");
        assert_eq!(describe(&[], &[], false, None), "see the cluster and its metrics");
        assert_eq!(describe(&["a/"], &[], true, None), "do everything except follow");
        assert_eq!(
            describe(&["a/"], &[], false, Some(FollowRight::Leaf)),
            "follow (replicate all data); read a/"
        );
    }
}
