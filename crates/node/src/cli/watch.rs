//! `mangrove watch`: what changes, as it changes.

use std::ffi::OsString;

use clap::Args;
use client::{Change, Listed, WatchEvent, WatchOptions};
use futures_util::StreamExt;
use model::Key;
use serde::Serialize;

use super::endpoint::EndpointArgs;
use super::error::CliError;
use super::keys::{self, TextParser};
use super::output::{self, Colour, Screen, escape, sanitize};
use super::signals::StopSignals;

/// Show what changes under a prefix, until Ctrl-C
///
/// One line for each change: put or delete, the key, and for a put its size and time. If the connection ends, the command
/// connects again, if necessary to another node, and continues. A line on stderr says when changes may be missing.
#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// Only keys that start with this; percent-encoded like keys
    #[arg(value_name = "PREFIX", default_value = "", value_parser = TextParser, allow_hyphen_values = true)]
    prefix: OsString,

    /// Only this key, not others that begin with it
    #[arg(long, value_name = "KEY", conflicts_with = "prefix")]
    key: Option<OsString>,

    /// Show the values, too (with --json in base64)
    #[arg(long)]
    values: bool,

    /// Begin with the changes after the event with this id (from --json)
    #[arg(long, value_name = "EVENT")]
    after: Option<String>,

    /// Print one JSON document a line, one for each event
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// One event.
#[derive(Debug, Default, Serialize)]
struct EventRow<'a> {
    event: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    /// Of a delete.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(flatten)]
    put: Option<Listed>,
    /// Of a reset, and of a lost connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
}

pub(crate) async fn run(arguments: WatchArgs) -> Result<(), CliError> {
    let mut signals = StopSignals::listen()
        .map_err(|error| CliError::Failed(format!("signals cannot be listened for: {error}")))?;
    tokio::select! {
        result = print_events(&arguments) => result,
        () = signals.next() => Ok(()),
    }
}

async fn print_events(arguments: &WatchArgs) -> Result<(), CliError> {
    let only_key = arguments.key.as_deref().map(keys::parse_key).transpose()?;
    let prefix = match &only_key {
        Some(key) => key.as_bytes().to_vec(),
        None => keys::parse_prefix(&arguments.prefix)?,
    };
    let options = WatchOptions { values: arguments.values, after: arguments.after.clone() };
    let mut events = arguments.endpoints.connect()?.client.watch(&prefix, options).await?;
    let screen = Screen::stdout();
    // From here on nothing is missed: whoever starts a write behind it waits for this line.
    if !arguments.json {
        output::print_stderr("watching; Ctrl-C ends it");
    }
    while let Some(event) = events.next().await {
        let event = event?;
        if !matches_key(&event.change, only_key.as_ref()) {
            continue;
        }
        if arguments.json {
            output::print(json_event(&event)?)?;
            continue;
        }
        match format_change(screen, &event.change) {
            Ok(line) => output::print(line)?,
            Err(notice) => output::print_stderr(&notice),
        }
    }
    Ok(())
}

/// Whether a change is of the one key that is followed, if only one is. What is said of the watch itself is of every key.
fn matches_key(change: &Change, only_key: Option<&Key>) -> bool {
    match (change, only_key) {
        (Change::Put { listed: Listed { key, .. }, .. } | Change::Delete { key }, Some(only_key)) => {
            key == only_key
        }
        _ => true,
    }
}

/// For people: a line of output, or what is to be said beside it.
fn format_change(screen: Screen, change: &Change) -> Result<String, String> {
    match change {
        Change::Put { listed, value } => {
            let mut line = format!("{}\t{}", screen.paint(Colour::Green, "put"), listed.key.to_percent());
            let time = listed.time.as_deref().unwrap_or("?");
            line += &format!("\t{}\t{}", listed.size, sanitize(time));
            if let Some(value) = value {
                line += &format!("\t{}", escape(value));
            }
            Ok(line + "\n")
        }
        Change::Delete { key } => {
            Ok(format!("{}\t{}\n", screen.paint(Colour::Red, "delete"), key.to_percent()))
        }
        Change::Reset { reason } => {
            Err(format!("changes may be missing here ({}): list the keys again", sanitize(reason)))
        }
        Change::Disconnected { reason } => Err(format!("connecting again: {}", sanitize(reason))),
    }
}

/// For programs.
fn json_event(event: &WatchEvent) -> Result<String, CliError> {
    let mut row = EventRow { id: event.id.as_deref(), ..EventRow::default() };
    match &event.change {
        Change::Put { listed, value } => {
            row.event = "put";
            row.put = Some(Listed { value: value.clone(), ..listed.clone() });
        }
        Change::Delete { key } => (row.event, row.key) = ("delete", Some(key.to_percent())),
        Change::Reset { reason } => (row.event, row.reason) = ("reset", Some(reason.as_str())),
        Change::Disconnected { reason } => (row.event, row.reason) = ("disconnected", Some(reason.as_str())),
    }
    output::json_line(&row)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put_change() -> Change {
        let listed = Listed {
            value: None,
            key: Key::new("a b").unwrap(),
            size: 3,
            etag: "e".into(),
            content_type: None,
            dot: "1.0@01".into(),
            time: Some("2026-01-02T03:04:05.678Z".into()),
            siblings: 1,
            expires: None,
        };
        Change::Put { listed, value: Some("x\ny".into()) }
    }

    #[test]
    fn formats_events_as_text_and_json() {
        let render = |change: &Change| format_change(Screen::PLAIN, change);
        assert_eq!(render(&put_change()).unwrap(), "put\ta%20b\t3\t2026-01-02T03:04:05.678Z\tx\\ny\n");
        let delete = Change::Delete { key: Key::new("k").unwrap() };
        assert_eq!(render(&delete).unwrap(), "delete\tk\n");
        assert!(
            render(&Change::Reset { reason: "too-old".into() }).unwrap_err().contains("list the keys again")
        );
        let to_json = |change| json_event(&WatchEvent { id: Some("i-1".into()), change }).unwrap();
        assert_eq!(
            to_json(put_change()),
            "{\"event\":\"put\",\"id\":\"i-1\",\"key\":\"a%20b\",\"size\":3,\"etag\":\"e\",\"content_type\":null,\
             \"dot\":\"1.0@01\",\"time\":\"2026-01-02T03:04:05.678Z\",\"siblings\":1,\"expires\":null,\
             \"value\":\"eAp5\"}\n"
        );
        assert_eq!(to_json(delete), "{\"event\":\"delete\",\"id\":\"i-1\",\"key\":\"k\"}\n");
    }
}
