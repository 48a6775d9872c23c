//! The commands that concern the connection or the server.

use bytes::Bytes;
use model::{HowMany, parse_integer};

use super::arguments::Arguments;
use super::table::{self, COMMANDS, CommandSpec};
use super::{Command, Credentials, Hello, SessionCommand, Translated, watch_refusal};
use crate::error::{CommandError, ErrorPrefix};
use crate::pattern::Pattern;
use crate::reply::{Protocol, Reply};
use crate::server_info;

const CLIENT_NAME_BYTES_MAX: usize = 1_024;

pub(super) fn ping(mut arguments: Arguments) -> Translated {
    if arguments.remaining.len() > 1 {
        return Err(CommandError::wrong_arity("ping"));
    }
    Ok(Command::Session(SessionCommand::Ping(arguments.remaining.next())))
}

pub(super) fn auth(arguments: Arguments) -> Translated {
    match arguments.rest().as_slice() {
        [password] => Ok(Command::Session(SessionCommand::Auth(credentials(b"", password.clone())))),
        [user, password] => Ok(Command::Session(SessionCommand::Auth(credentials(user, password.clone())))),
        _ => Err(CommandError::syntax()),
    }
}

/// An access token contains its name, so the user name is free to choose the consistency.
fn credentials(user: &[u8], password: Bytes) -> Credentials {
    Credentials { password, w: if user == b"local" { HowMany::ONE } else { HowMany::Default } }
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
            ("AUTH", 2..) => hello.credentials = Some(credentials(&arguments.bytes()?, arguments.bytes()?)),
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
    let number = arguments.integer()?;
    let database =
        arguments.database.select(number).ok_or_else(|| CommandError::new("DB index is out of range"))?;
    Ok(Command::Session(SessionCommand::Select(database)))
}

pub(super) fn watch(arguments: Arguments) -> Translated {
    let [key] = <[_; 1]>::try_from(arguments.keys()?).map_err(|_| watch_refusal())?;
    Ok(Command::Session(SessionCommand::Watch(key)))
}

pub(super) fn client(mut arguments: Arguments) -> Translated {
    match arguments.keyword().as_deref() {
        Some("SETNAME") => Ok(Command::Session(SessionCommand::SetName(client_name(arguments.bytes()?)?))),
        Some("GETNAME") => Ok(Command::Session(SessionCommand::GetName)),
        Some("ID") => Ok(Command::Session(SessionCommand::ClientId)),
        // This is `SETINFO`. No command lists clients, so the library's name and version are not kept.
        _ => match arguments.keyword().as_deref() {
            Some("LIB-NAME" | "LIB-VER") => {
                client_name(arguments.bytes()?).map(|_| Command::Reply(Reply::OK))
            }
            option => Err(CommandError::new(format!("Unrecognized option '{}'", option.unwrap_or_default()))),
        },
    }
}

pub(super) fn command(mut arguments: Arguments) -> Translated {
    Ok(Command::Reply(match (arguments.keyword().as_deref(), arguments.remaining.len()) {
        (Some("COUNT"), _) => Reply::count(COMMANDS.len()),
        (Some("LIST"), _) => Reply::Array(table::command_names().map(Reply::from).collect()),
        (_, 0) => Reply::Array(COMMANDS.iter().map(CommandSpec::describe).collect()),
        _ => {
            let describe = |name: Bytes| table::find(&name).map_or(Reply::Null, |(_, spec)| spec.describe());
            Reply::Array(arguments.remaining.map(describe).collect())
        }
    }))
}

pub(super) fn config_get(arguments: Arguments) -> Translated {
    let patterns = arguments.remaining.skip(1).map(|pattern| Pattern::parse(&pattern.to_ascii_lowercase()));
    Ok(Command::Reply(server_info::config(&patterns.collect::<Result<Vec<_>, _>>()?)))
}
