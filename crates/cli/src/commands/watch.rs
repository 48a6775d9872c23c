//! `mangrove watch`: prints changes to keys as they happen.

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use client::{Change, Listed, Notification, WatchEvent, WatchFreshness, WatchOptions};
use command::error::CliError;
use command::explain::root_cause;
use command::output::{self, Colour, Screen, escape, sanitize};
use command::signals::StopSignals;
use futures_util::StreamExt;
use model::Key;
use serde::Serialize;

use crate::arguments::keys::{self, NonOptionParser};
use crate::endpoint::EndpointArgs;

/// With `--initial`, the output feeds a copy, so a silent node must be noticed soon.
const HEARTBEAT_WITH_INITIAL: Duration = Duration::from_secs(2);

/// Print changes to keys with a prefix, until Ctrl-C
///
/// Prints one line per change: put or delete, the key, and for a put its size and time. If the connection is
/// lost, the command reconnects, to another node if necessary, and continues. It warns on stderr when changes
/// may have been missed.
///
/// With --initial, it prints a snapshot instead, and also at the start: a reset line, a put for each key, and a
/// synced line. A snapshot replaces all earlier output. A synced or heartbeat line says whether the node is fresh or
/// stale, and by how many milliseconds it may lag behind the majority.
///
/// A snapshot also contains the puts and deletes that happen while it loads.
#[derive(Debug, Args)]
pub(crate) struct WatchArgs {
    /// Watch only keys with this prefix, percent-encoded like keys
    #[arg(value_name = "PREFIX", default_value = "", value_parser = NonOptionParser, allow_hyphen_values = true)]
    prefix: OsString,

    /// The same as the argument PREFIX
    #[arg(long = "prefix", value_name = "PREFIX", conflicts_with = "prefix")]
    prefix_option: Option<OsString>,

    /// Watch only this exact key
    #[arg(long, value_name = "KEY", conflicts_with_all = ["prefix", "prefix_option"])]
    key: Option<OsString>,

    /// Also print the values (in base64 with --json)
    #[arg(long)]
    values: bool,

    /// Like --values, but with --json, a value that is valid UTF-8 is in the field "text"
    #[arg(long)]
    text: bool,

    /// Print the current keys first, and again whenever changes were missed. Also print a heartbeat when the node
    /// becomes stale or fresh
    #[arg(long)]
    initial: bool,

    /// Print a heartbeat at this interval, from 100ms to 5m. The command leaves a node that is silent for three
    /// intervals, and for at least 5s
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    heartbeat: Option<Duration>,

    /// Resume after the event with this ID, as printed by --json
    #[arg(long, value_name = "EVENT")]
    after: Option<String>,

    /// Print one line of JSON per event
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// One line of `watch --json`.
#[derive(Debug, Default, Serialize)]
struct EventRow<'a> {
    event: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<&'a str>,
    /// The key of a delete event.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// The key and metadata of a put event. These are the same fields as in a key listing, so the type is
    /// `Listed`.
    #[serde(flatten)]
    put: Option<Listed>,
    #[serde(skip_serializing_if = "Option::is_none")]
    text: Option<&'a str>,
    #[serde(flatten)]
    freshness: Option<WatchFreshness>,
    /// The reason for a disconnect, or for a reset (a point at which changes may have been missed).
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
}

pub(crate) async fn run(arguments: WatchArgs) -> Result<(), CliError> {
    let mut signals = StopSignals::listen()
        .map_err(|error| CliError::Failed(format!("cannot install signal handlers: {error}")))?;
    tokio::select! {
        result = print_events(&arguments) => result,
        () = signals.next() => Ok(()),
    }
}

async fn print_events(arguments: &WatchArgs) -> Result<(), CliError> {
    let key_filter = arguments.key.as_deref().map(keys::parse_key).transpose()?;
    let prefix = match &key_filter {
        Some(key) => key.as_bytes().to_vec(),
        None => keys::parse_prefix(arguments.prefix_option.as_ref().unwrap_or(&arguments.prefix))?,
    };
    let options = WatchOptions {
        values: arguments.values || arguments.text,
        after: arguments.after.clone(),
        initial: arguments.initial,
        heartbeat: arguments.heartbeat.or(arguments.initial.then_some(HEARTBEAT_WITH_INITIAL)),
    };
    let mut events = arguments.endpoints.connect()?.client.watch(&prefix, options).await?;
    let screen = Screen::stdout();
    // The watch is now active. A script that waits for this message before it writes will see those writes
    // in the output.
    if !arguments.json {
        output::print_stderr("watching; press Ctrl-C to stop");
    }
    let mut was_stale = false;
    while let Some(notification) = events.next().await {
        let (event, id, freshness) = match notification? {
            Notification::Event(event) if matches_key(&event.change, key_filter.as_ref()) => {
                print_event(arguments, screen, &event)?;
                continue;
            }
            Notification::Synced { id, freshness } => ("synced", id, freshness),
            Notification::Heartbeat { id, freshness }
                if arguments.heartbeat.is_some() || freshness.stale != was_stale =>
            {
                ("heartbeat", id, freshness)
            }
            _ => continue,
        };
        was_stale = freshness.stale;
        output::print(if arguments.json {
            output::json_line(&EventRow {
                event,
                id: id.as_deref(),
                freshness: Some(freshness),
                ..EventRow::default()
            })?
        } else {
            let staleness =
                freshness.staleness_ms.map_or_else(|| "?".to_owned(), |millis| millis.to_string());
            format!("{event}\t{}\t{staleness}\n", if freshness.stale { "stale" } else { "fresh" })
        })?;
    }
    Ok(())
}

fn print_event(arguments: &WatchArgs, screen: Screen, event: &WatchEvent) -> Result<(), CliError> {
    match &event.change {
        _ if arguments.json => output::print(json_event(event, arguments.text)?)?,
        Change::Reset { .. } if arguments.initial => output::print("reset\n")?,
        change => match format_change(screen, change) {
            Ok(line) => output::print(line)?,
            Err(notice) => output::print_stderr(&notice),
        },
    }
    Ok(())
}

/// Returns whether `change` passes the `--key` filter. Resets and disconnects apply to every key.
fn matches_key(change: &Change, key_filter: Option<&Key>) -> bool {
    match (change, key_filter) {
        (Change::Put { listed: Listed { key, .. }, .. } | Change::Delete { key }, Some(key_filter)) => {
            key == key_filter
        }
        _ => true,
    }
}

/// Formats a change as a line for stdout (`Ok`), or a reset or disconnect as a notice for stderr (`Err`).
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
            let cause = match reason.as_str() {
                "other-life" => "the watch has moved to another node, or its node has restarted",
                "too-old" => "the node no longer has them",
                "too-many" => "too many keys have changed at once",
                other => other,
            };
            Err(format!(
                "changes may be missing here ({}): list the keys again, or use --initial",
                sanitize(cause)
            ))
        }
        Change::Disconnected { reason } => Err(format!("reconnecting: {}", sanitize(root_cause(reason)))),
    }
}

fn json_event(event: &WatchEvent, as_text: bool) -> Result<String, CliError> {
    let mut row = EventRow { id: event.id.as_deref(), ..EventRow::default() };
    match &event.change {
        Change::Put { listed, value } => {
            row.event = "put";
            row.text = value.as_deref().filter(|_| as_text).and_then(|value| str::from_utf8(value).ok());
            row.put = Some(Listed { value: value.clone().filter(|_| row.text.is_none()), ..listed.clone() });
        }
        Change::Delete { key } => (row.event, row.key) = ("delete", Some(key.to_percent())),
        Change::Reset { reason } => (row.event, row.reason) = ("reset", Some(reason.as_str())),
        Change::Disconnected { reason } => {
            (row.event, row.reason) = ("disconnected", Some(root_cause(reason)))
        }
    }
    output::json_line(&row)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put_change() -> Change {
        let metadata = Listed {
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
        Change::Put { listed: metadata, value: Some("x\ny".into()) }
    }

    #[test]
    fn notices_name_their_cause_in_plain_words() {
        let notice = |change| format_change(Screen::PLAIN, &change).unwrap_err();
        assert!(notice(Change::Reset { reason: "other-life".into() }).contains("moved to another node"));
        let reason = "peer closed connection without sending TLS close_notify: https://docs.rs/rustls".into();
        assert_eq!(notice(Change::Disconnected { reason }), "reconnecting: the connection was closed");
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
        let to_json = |change| json_event(&WatchEvent { id: Some("i-1".into()), change }, false).unwrap();
        assert_eq!(
            to_json(put_change()),
            "{\"event\":\"put\",\"id\":\"i-1\",\"key\":\"a%20b\",\"size\":3,\"etag\":\"e\",\"content_type\":null,\
             \"dot\":\"1.0@01\",\"time\":\"2026-01-02T03:04:05.678Z\",\"siblings\":1,\"expires\":null,\
             \"value\":\"eAp5\"}\n"
        );
        assert_eq!(to_json(delete), "{\"event\":\"delete\",\"id\":\"i-1\",\"key\":\"k\"}\n");
    }
}
