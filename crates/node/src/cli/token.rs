//! `mangrove token`: who may come in over HTTP, and may do what.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand, ValueHint};
use client::{AccessToken, AccessTokenOptions};
use command::explain::explain_write;

use super::endpoint::Endpoints;
use super::error::CliError;
use super::keys::unusable;
use super::output::{self, Screen, TableCell, sanitize};
use crate::access_token::AccessToken as Token;
use crate::secret::Secrets;

/// Make, list and revoke access tokens, for nodes with --require-token
#[derive(Debug, Args)]
pub(crate) struct TokenCommand {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    New(New),
    List(List),
    Revoke(Revoke),
    Operator(Operator),
}

/// Stands for a prefix that was left out. Nobody means a prefix by it: percent-encoded, it would be cut.
const ALL: &str = "%";

/// Reads a prefix. An empty one is most often a variable that was not set.
fn prefix(text: &str) -> Result<String, String> {
    match text {
        ALL => Ok(String::new()),
        "" => Err("it is empty; leave it out for all keys".to_owned()),
        some => Ok(some.to_owned()),
    }
}

/// Make an access token and print it. It cannot be shown again
///
/// Every token can see the cluster and its metrics. --read and --write allow more: for keys that begin with a prefix, or for
/// all. This one reads everything and writes under app/: mangrove token new web --read --write app/
#[derive(Debug, Args)]
struct New {
    /// A name for it: letters, digits, '.', '_' and '-', not beginning with '.'
    name: String,

    /// Allow reading keys that begin with PREFIX, percent-encoded; without a PREFIX all keys. May be repeated
    #[arg(long, value_name = "PREFIX", num_args = 0..=1, default_missing_value = ALL, value_parser = prefix)]
    read: Vec<String>,

    /// Allow writing and deleting keys that begin with PREFIX; without a PREFIX all keys. May be repeated
    #[arg(long, value_name = "PREFIX", num_args = 0..=1, default_missing_value = ALL, value_parser = prefix)]
    write: Vec<String>,

    /// Allow everything: members, repairs, exports, tokens
    #[arg(long, conflicts_with_all = ["read", "write"])]
    admin: bool,

    /// It expires after this time, such as 90d
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    ttl: Option<Duration>,

    /// Print one JSON document
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: Endpoints,
}

/// List valid access tokens
#[derive(Debug, Args)]
struct List {
    /// Print one JSON document
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: Endpoints,
}

/// Revoke an access token, at every member
#[derive(Debug, Args)]
struct Revoke {
    /// Its name
    name: String,

    #[command(flatten)]
    endpoints: Endpoints,
}

/// Print the operator's access token, which the cluster secret gives: it allows everything, and makes the other tokens
///
/// It is valid as long as the secret: export MANGROVE_TOKEN=$(mangrove token operator /etc/mangrove/secret)
#[derive(Debug, Args)]
struct Operator {
    /// The file with the cluster secret
    #[arg(value_name = "FILE", value_hint = ValueHint::FilePath)]
    secret_file: PathBuf,
}

pub(crate) async fn run(arguments: TokenCommand) -> Result<(), CliError> {
    match arguments.what {
        What::New(arguments) => new(arguments).await,
        What::List(arguments) => list(arguments).await,
        What::Revoke(Revoke { name, endpoints }) => {
            // Who has the token, and nothing else of it, means that one.
            let name = Token::parse(&name).map_or(name, |token| token.name);
            endpoints.connect()?.client.revoke_token(&name).await.map_err(explain_write)?;
            output::print_stderr(&format!(
                "revoked {name}; a node that does not answer now refuses it once it is back and repaired"
            ));
            Ok(())
        }
        What::Operator(Operator { secret_file }) => operator(&secret_file),
    }
}

async fn new(arguments: New) -> Result<(), CliError> {
    let New { name, read, write, admin, ttl, json, endpoints } = arguments;
    let options = AccessTokenOptions { read, write, admin, ttl };
    let made = endpoints.connect()?.client.make_token(&name, &options).await.map_err(explain_write)?;
    if json {
        return output::print_json(&made);
    }
    output::print(format!("{}\n", made.token))?;
    output::print_stderr(&format!(
        "{name} may {}; this is the only time that its token is shown",
        allows(&made.view)
    ));
    Ok(())
}

async fn list(arguments: List) -> Result<(), CliError> {
    let tokens = arguments.endpoints.connect()?.client.tokens().await?;
    if arguments.json {
        return output::print_json(&tokens);
    }
    let row = |token: &AccessToken| {
        let time = |time: &Option<String>, none: &str| time.clone().unwrap_or_else(|| none.to_owned());
        let cells =
            [token.name.clone(), allows(token), time(&token.made, "?"), time(&token.expires, "never")];
        cells.iter().map(|text| TableCell::plain(sanitize(text))).collect()
    };
    let header = ["name", "may", "made", "ends"];
    output::print(Screen::stdout().table(&header, tokens.iter().map(row).collect()))
}

/// What a token allows, in words.
fn allows(token: &AccessToken) -> String {
    if token.admin {
        return "do everything".to_owned();
    }
    let keys = |verb: &str, prefixes: &[String]| {
        let prefixes: Vec<&str> = prefixes.iter().map(String::as_str).collect();
        match prefixes.as_slice() {
            [] => None,
            some if some.contains(&"") => Some(format!("{verb} all keys")),
            some => Some(format!("{verb} {}", some.join(", "))),
        }
    };
    let parts: Vec<String> =
        [keys("read", &token.read), keys("write", &token.write)].into_iter().flatten().collect();
    if parts.is_empty() { "see the cluster and its metrics".to_owned() } else { parts.join("; ") }
}

fn operator(path: &Path) -> Result<(), CliError> {
    let refused = |why: String| unusable("the file", path, &why);
    let file = std::fs::read(path).map_err(|error| refused(format!("cannot be read: {error}")))?;
    let text = model::text::decode_text(file).map_err(|error| refused(format!("cannot be used: {error}")))?;
    let secrets = Secrets::parse(&text).map_err(|error| refused(format!("cannot be used: {error}")))?;
    output::print(format!("{}\n", Token::operator(secrets.primary()).encode()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_that_is_left_out_is_all_keys_and_an_empty_one_is_a_mistake() {
        assert_eq!((prefix(ALL), prefix("app/")), (Ok(String::new()), Ok("app/".to_owned())));
        assert!(prefix("").is_err());
    }

    #[test]
    fn what_a_token_allows_is_said_in_words() {
        let token = |read: &[&str], write: &[&str], admin| {
            let all = |prefixes: &[&str]| prefixes.iter().map(|prefix| (*prefix).to_owned()).collect();
            let (name, made, expires) = ("a".to_owned(), None, None);
            allows(&AccessToken { name, read: all(read), write: all(write), admin, made, expires })
        };
        assert_eq!(token(&["", "a/"], &["app/", "b/"], false), "read all keys; write app/, b/");
        assert_eq!(token(&[], &[], false), "see the cluster and its metrics");
        assert_eq!(token(&["a/"], &[], true), "do everything");
    }
}
