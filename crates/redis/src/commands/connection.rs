//! The commands that concern the connection or the server.

use bytes::Bytes;
use model::parse_integer;

use super::arguments::Arguments;
use super::table::{self, COMMANDS, CommandSpec};
use super::{Command, Hello, SessionCommand, Translated};
use crate::database::Database;
use crate::error::{CommandError, ErrorPrefix};
use crate::pattern::Pattern;
use crate::reply::{Protocol, Reply};
use crate::server_info;

const CLIENT_NAME_BYTES_MAX: usize = 1_024;
/// The maximum number of names in `COMMAND INFO` and `CONFIG GET`. Each costs far more memory than its bytes.
const NAMES_MAX: usize = 256;

pub(super) fn ping(mut arguments: Arguments) -> Translated {
    if arguments.remaining.len() > 1 {
        return Err(CommandError::wrong_arity("ping"));
    }
    Ok(Command::Session(SessionCommand::Ping(arguments.remaining.next())))
}

/// The user name is ignored, because an access token contains its name.
pub(super) fn auth(arguments: Arguments) -> Translated {
    match arguments.rest().as_slice() {
        [password] | [_, password] => Ok(Command::Session(SessionCommand::Auth(password.clone()))),
        _ => Err(CommandError::syntax()),
    }
}

pub(super) fn hello(mut arguments: Arguments) -> Translated {
    let protocol = arguments.remaining.next().map(|version| match parse_integer(&version) {
        Some(2) => Ok(Protocol::Resp2),
        Some(3) => Ok(Protocol::Resp3),
        Some(_) => Err(CommandError::with_prefix(ErrorPrefix::NoProto, "unsupported protocol version")),
        None => Err(CommandError::new("Protocol version is not an integer or out of range")),
    });
    let mut hello = Hello { protocol: protocol.transpose()?, ..Hello::default() };
    while let Some(keyword) = arguments.keyword() {
        match (keyword.as_str(), arguments.remaining.len()) {
            ("AUTH", 2..) => hello.password = arguments.remaining.nth(1),
            ("SETNAME", 1..) => hello.name = Some(client_name(arguments.bytes()?)?),
            // The keyword is not quoted, because it may be a misplaced password.
            _ => return Err(CommandError::new("Syntax error in HELLO option")),
        }
    }
    Ok(Command::Session(SessionCommand::Hello(hello)))
}

fn client_name(name: Bytes) -> Result<Bytes, CommandError> {
    if name.len() > CLIENT_NAME_BYTES_MAX {
        return Err(CommandError::new(format!(
            "a client name may have at most {CLIENT_NAME_BYTES_MAX} bytes"
        )));
    }
    if !name.iter().all(u8::is_ascii_graphic) {
        return Err(CommandError::new("Client names cannot contain spaces, newlines or special characters."));
    }
    Ok(name)
}

pub(super) fn select(mut arguments: Arguments) -> Translated {
    let database =
        Database::new(arguments.integer()?).ok_or_else(|| CommandError::new("DB index is out of range"))?;
    Ok(Command::Session(SessionCommand::Select(database)))
}

pub(super) fn client(mut arguments: Arguments) -> Translated {
    let subcommand = arguments.keyword().unwrap_or_default();
    match (subcommand.as_str(), arguments.remaining.len()) {
        ("SETNAME", 1) => Ok(Command::Session(SessionCommand::SetName(client_name(arguments.bytes()?)?))),
        ("GETNAME", 0) => Ok(Command::Session(SessionCommand::GetName)),
        ("ID", 0) => Ok(Command::Session(SessionCommand::ClientId)),
        // No command lists clients, so the library's name and version are not kept.
        ("SETINFO", 2) => match arguments.keyword().as_deref() {
            Some("LIB-NAME" | "LIB-VER") => Ok(Command::Reply(Reply::OK)),
            option => Err(CommandError::new(format!("Unrecognized option '{}'", option.unwrap_or_default()))),
        },
        _ => Err(subcommand_error("client", &subcommand, &["SETNAME", "GETNAME", "SETINFO", "ID"])),
    }
}

/// `COMMAND DOCS` is refused, so that redis-cli uses its own help texts.
pub(super) fn command(mut arguments: Arguments) -> Translated {
    let subcommand = arguments.keyword().unwrap_or_else(|| "INFO".to_owned());
    Ok(Command::Reply(match (subcommand.as_str(), arguments.remaining.len()) {
        ("INFO", 0) => Reply::Array(COMMANDS.iter().map(CommandSpec::describe).collect()),
        ("INFO", ..=NAMES_MAX) => {
            let describe = |name: Bytes| table::find(&name).map_or(Reply::Null, |(_, spec)| spec.describe());
            Reply::Array(arguments.remaining.map(describe).collect())
        }
        ("COUNT", 0) => Reply::count(COMMANDS.len()),
        ("LIST", 0) => Reply::Array(table::command_names().map(Reply::from).collect()),
        _ => return Err(subcommand_error("command", &subcommand, &["COUNT", "INFO", "LIST"])),
    }))
}

pub(super) fn config(mut arguments: Arguments) -> Translated {
    let subcommand = arguments.keyword().unwrap_or_default();
    match (subcommand.as_str(), arguments.remaining.len()) {
        ("GET", 1..=NAMES_MAX) => {
            let patterns = arguments.remaining.map(|pattern| Pattern::parse(&pattern.to_ascii_lowercase()));
            Ok(Command::Reply(server_info::config(&patterns.collect::<Result<Vec<_>, _>>()?)))
        }
        ("SET", _) => Err(CommandError::new(
            "CONFIG SET is not supported, because a node takes its settings at startup; see mangrove serve --help. Keyspace \
             notifications are always on",
        )),
        _ => Err(subcommand_error("config", &subcommand, &["GET"])),
    }
}

fn subcommand_error(command: &str, subcommand: &str, supported: &[&str]) -> CommandError {
    if supported.contains(&subcommand) {
        return CommandError::wrong_arity(&format!("{command}|{}", subcommand.to_ascii_lowercase()));
    }
    CommandError::new(format!(
        "unknown subcommand '{subcommand}'. Mangrove supports only {}.",
        supported.join(", ")
    ))
}
