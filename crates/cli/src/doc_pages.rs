//! Generates the reference pages in `docs/` from the source, and tests that the committed pages are up to
//! date.

mod commands;
mod hazards;

use std::path::Path;

use api::PROBLEM_TYPE_PREFIX;
use http_api::{METRICS, ProblemKind};
use serde_json::Value;
use service::Metric;
use settings::setting::{self, Setting, SettingGroup};
use settings::table;

/// Asserts that `docs/{name}` equals `expected`. With `UPDATE_DOCS=1`, this rewrites the page first.
#[track_caller]
fn assert_up_to_date(name: &str, expected: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs").join(name);
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, expected).unwrap();
    }
    let actual = std::fs::read_to_string(&path).unwrap_or_default();
    let first_difference = actual
        .lines()
        .zip(expected.lines())
        .position(|(actual_line, expected_line)| actual_line != expected_line);
    assert!(
        actual == expected,
        "docs/{name} is out of date, starting at line {}: regenerate it with \
         UPDATE_DOCS=1 cargo test --workspace --lib page, and review the diff",
        first_difference
            .map_or_else(|| actual.lines().count().min(expected.lines().count()) + 1, |line| line + 1)
    );
}

// docs/reference/metrics.md is generated from the table of metrics.

const METRICS_HEADER: &str = "\
# Metrics

Every node serves these metrics at `GET /metrics`, in the Prometheus text format. They are grouped by the questions that come up during troubleshooting.

- Each node reports only its own view, so monitor the worst value of all nodes: `max(mangrove_difference_age_seconds)`.
- Times are in seconds, and sizes are in bytes. A histogram has the series `_bucket`, `_sum` and `_count`.
- Counters (`_total`) start at 0 when the process starts. The counters for repair sessions and for tombstone garbage collection also reset when the
  node recovers from a damaged record.
- `deploy/prometheus/alerts.yaml` defines alerts, and the [runbook](../operate/runbook.md) explains how to respond to each. `deploy/grafana/mangrove.json` is a dashboard.

This page is generated from the source.
";

fn metrics_page() -> String {
    let mut text = METRICS_HEADER.to_owned();
    for group in METRICS {
        text.push_str(&format!("\n## {}\n\n| metric | type | description |\n|---|---|---|\n", group.title));
        text.extend(group.metrics.iter().map(metric_row));
    }
    text
}

fn metric_row(Metric { name, kind, labels, help }: &Metric) -> String {
    let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(", ")) };
    format!("| `{name}{labels}` | {} | {help} |\n", kind.name())
}

#[test]
fn metrics_page_is_up_to_date() {
    assert_up_to_date("reference/metrics.md", &metrics_page());
}

// docs/reference/errors.md is generated from `ProblemKind`.

const ERRORS_HEADER: &str = "\
# Errors

Every error response is a problem document (RFC 9457) with the content type `application/problem+json`:

```json
{\"type\":\"urn:mangrove:problem:bad-limit\",\"title\":\"Bad limit\",\"status\":400,
 \"detail\":\"'limit' must be a number from 1 to 1000. Continue from 'next' in the response, or stream any number of keys with Accept: application/x-ndjson.\",
 \"instance\":\"/v1/kv?limit=0\"}
```

- `type` and `status` are part of the API, so programs can rely on them. The types below omit the prefix `urn:mangrove:problem:`.
- `title` and `detail` are human-readable. `detail` explains what to do.
- `instance` is the path and query of the request. It is omitted if it is longer than 2,048 bytes.
- A 503 has a `Retry-After` header, in seconds, if the request is a read or the type is marked \"no\" below. Let a library repeat a write only after a response with that header.

## What to retry

| response to a write | stored? | what to do |
|---|---|---|
| a 503 marked \"no\" below | no | retry the same request, on this node after `Retry-After` or on another node |
| 507 | no | send the request to another node |
| any other error marked \"no\" | no | follow the advice below, which is usually to correct the request |
| `too-few-copies` | yes, on fewer members than `w` requires | nothing: the write will reach the other members |
| `outcome-unknown` | unknown, and it may still be stored later | read the key with `r=linearizable`, as in [Conditions and locks](../build/locks.md#when-the-outcome-is-unknown) |
| any other error marked \"possibly\" | unknown | read the key, on this or another node, before you retry |
| no response | unknown | read the key before you retry; after a batch, read each of its keys |

If you send a write twice to the same node without a context token, the key ends up with one value. If you send it twice with the same
token, or to two nodes that have not yet received each other's write, the key ends up with two identical siblings. The Rust client and
the command line therefore retry a write on another endpoint only if it was definitely not stored.

## All types

| type | status | when | stored? | what to do |
|---|---|---|---|---|
";

const ERRORS_FOOTER: &str = "
A request that is not valid HTTP/1 gets a status without a problem document, and the node closes the connection. This happens if the
request line cannot be parsed, if there are more than 100 headers, or if the target is longer than 64 KiB.

This page is generated from the source.
";

fn errors_page() -> String {
    let mut text = ERRORS_HEADER.to_owned();
    text.extend(ProblemKind::ALL.iter().copied().map(error_row));
    text + ERRORS_FOOTER
}

fn error_row(kind: ProblemKind) -> String {
    let stored = match kind.stored() {
        Some(false) => "no",
        Some(true) => "**yes**",
        None => "possibly",
    };
    let (slug, status) = (kind.slug(), kind.status().as_u16());
    format!("| `{slug}` | {status} | {} | {stored} | {} |\n", kind.description(), kind.remedy())
}

#[test]
fn errors_page_is_up_to_date() {
    assert_up_to_date("reference/errors.md", &errors_page());
}

/// `Problem::stored_nothing` tells the client that a failed write had no effect, so the client may resend it.
/// The method may return `true` only for errors that the errors page marks as not stored.
#[test]
fn client_treats_only_unstored_writes_as_safe_to_resend() {
    for kind in ProblemKind::ALL {
        let problem = client::Problem {
            kind: format!("{PROBLEM_TYPE_PREFIX}{}", kind.slug()),
            title: kind.title().to_owned(),
            status: kind.status().as_u16(),
            detail: String::new(),
            instance: None,
            retry_after_s: None,
            context: None,
        };
        assert!(kind.stored() == Some(false) || !problem.stored_nothing(), "{kind:?}");
    }
}

// docs/reference/configuration.md is generated from the table of settings.

const CONFIGURATION_HEADER: &str = "\
# Configuration

This page lists the settings of `mangrove serve`. Each can be given as a flag, as an environment variable, or as a key in a TOML file.
A flag overrides the variable, the variable overrides the file, and the file overrides the default.

<!-- not run: tests/cli/tools.rs runs each of these commands on its own ports -->
```console
$ mangrove init                                         # write mangrove.toml, which documents every setting and its default
$ mangrove serve --config mangrove.toml                 # or MANGROVE_CONFIG=mangrove.toml
$ mangrove serve --config mangrove.toml --print-config  # print the effective settings and the source of each, then exit
```

- **Names.** `repair_interval` in the file is `--repair-interval` as a flag and `MANGROVE_REPAIR_INTERVAL` in the environment.
- **Durations** need a unit: `500ms`, `10s`, `2m` (minutes), `1h`, `7d`.
- **Sizes** may have a unit: `65536`, `64KiB`, `1.5GiB`, `10Gi`. The units `kB`, `MB`, `GB` and `TB` are powers of 1,000. All others are powers of 1,024, including `K`, `M`, `G` and `T`.
- **Switches** are `on` or `off`. `true`, `yes`, `1` and `false`, `no`, `0` also work. If a switch is off by default, its flag needs no
  value: `--insecure` means `--insecure=on`.
- **Paths** may start with `~/` and may be quoted, even where no shell expands them: in an environment file, in TOML, or in
  `--data-dir=`. `~NAME` and unmatched quotes are rejected. `$NAME` is rejected everywhere except in flags. If a file exists with exactly
  the name that you wrote, it is used. Relative paths start at the working directory. In TOML, a leading `$CONFIG_DIR/` stands for the file's directory.
- **Errors.** An unknown flag, an unknown key in the file or an invalid value makes the node exit with code 2. The message gives the location of the error and the
  expected value. An unknown variable that starts with `MANGROVE_` causes only a warning, because container platforms set such variables.

These variables are not settings:

| variable | purpose |
|---|---|
| `MANGROVE_CONFIG` | the settings file |
| `MANGROVE_LOG`, or else `RUST_LOG` | overrides `log_level` with a filter such as `info,gossip=debug` |
| `MANGROVE_ENDPOINTS`, `MANGROVE_TOKEN`, `MANGROVE_TOKEN_FILE`, `MANGROVE_CA`, `MANGROVE_CLIENT_CERT`, `MANGROVE_CLIENT_KEY` | the [connection options](commands.md#connection-options) of commands that connect to nodes |

This page is generated from the source.
";

fn configuration_page() -> String {
    let mut text = CONFIGURATION_HEADER.to_owned();
    for group in SettingGroup::ALL {
        text.push_str(&format!(
            "\n## {}\n\n| setting | default | description |\n|---|---|---|\n",
            group.title()
        ));
        text.extend(table::all().filter(|setting| setting.group == group).map(setting_row));
    }
    text
}

fn setting_row(setting: &Setting) -> String {
    let default = match setting.implicit_default {
        Some(implicit) => implicit.description.to_owned(),
        None => format!("`{}`", setting.describe_default()),
    };
    let details = if setting.details.is_empty() { String::new() } else { format!(" {}", setting.details) };
    let accepted = setting.accepted_values_help().map(|accepted| format!(" {accepted}")).unwrap_or_default();
    let text = format!("{}.{details}{accepted}", setting.summary).replace('|', "\\|");
    format!("| `{}` | {default} | {text} |\n", setting.key)
}

#[test]
fn configuration_page_is_up_to_date() {
    assert_up_to_date("reference/configuration.md", &configuration_page());
}

#[test]
fn every_setting_appears_in_page_and_sample_file() {
    let (page, file) = (configuration_page(), setting::sample_file());
    for setting in table::all() {
        assert!(page.contains(&format!("| `{}` |", setting.key)), "{}", setting.key);
        assert_eq!(file.contains(&format!("\n#{} = ", setting.key)), !setting.is_secret(), "{}", setting.key);
    }
}

// docs/reference/http-fields.md is generated from the schemas of the OpenAPI document, supplemented by
// `DESCRIPTION_OVERRIDES` and `EXTRA_NOTES`.

const FIELDS_HEADER: &str = "\
# JSON fields

This page lists the fields of every JSON response, by request. [http.md](http.md) and [http-cluster.md](http-cluster.md) explain the requests
and give examples.

- In a field path, a dot selects a field of an object, and `[]` selects each element of a list: `members[].name` is the name of each member.
- A `time` is an RFC 3339 timestamp in UTC, with milliseconds. Timestamps whose names end in `_ms` are milliseconds since the Unix epoch.
- A field that may be null may also be omitted.
- \"This node\" is the node that responds to the request.
- Later versions may add fields, so ignore any that you do not recognize.

This page is generated from the source. `/openapi.json` has the same information as schemas.
";

/// The table of the fields of one response, with nested fields flattened into paths.
struct FieldTable<'a> {
    document: &'a Value,
    rows: Vec<FieldRow>,
}

struct FieldRow {
    path: String,
    type_label: String,
    description: String,
}

fn fields_page() -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../http/src/openapi/openapi.json");
    let document: Value = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    let mut text = FIELDS_HEADER.to_owned();
    for (schema, requests) in response_schemas(&document) {
        let mut field_table = FieldTable { document: &document, rows: Vec::new() };
        field_table.add_fields(&document["components"]["schemas"][&schema], &schema, "");
        text.push_str(&format!("\n## {}\n\n", requests.join(", ")));
        text.push_str("| field | type | meaning |\n|---|---|---|\n");
        let row = |FieldRow { path, type_label, description }: &FieldRow| {
            format!("| `{path}` | {type_label} | {description} |\n")
        };
        text.extend(field_table.rows.iter().map(row));
    }
    text
}

/// Returns the schema name of each successful JSON response, together with the requests that return it.
fn response_schemas(document: &Value) -> Vec<(String, Vec<String>)> {
    let mut schemas: Vec<(String, Vec<String>)> = Vec::new();
    for (path, item) in document["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let responses = operation["responses"].as_object().unwrap().iter();
            let successful = responses.filter(|(status, _)| status.starts_with('2'));
            for (_, response) in successful {
                let schema = &response["content"]["application/json"]["schema"];
                let Some(name) = ref_name(schema) else { continue };
                let request = format!("`{} {path}`", method.to_uppercase());
                match schemas.iter_mut().find(|(schema, _)| schema == name) {
                    Some((_, requests)) if requests.contains(&request) => {}
                    Some((_, requests)) => requests.push(request),
                    None => schemas.push((name.to_owned(), vec![request])),
                }
            }
        }
    }
    schemas
}

/// Returns the name of the referenced schema, or `None` if `schema` is not a `$ref`.
fn ref_name(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str()?.rsplit('/').next()
}

/// Returns whether `name` is the schema's type, or one of its types.
fn has_type(schema: &Value, name: &str) -> bool {
    let kind = &schema["type"];
    kind == name || kind.as_array().is_some_and(|kinds| kinds.iter().any(|kind| kind == name))
}

impl FieldTable<'_> {
    /// Adds a row for each field of `schema`. `schema_name` is used to look up notes, and `path_prefix` is
    /// prepended to each field name.
    fn add_fields(&mut self, schema: &Value, schema_name: &str, path_prefix: &str) {
        if let Some(name) = ref_name(schema) {
            let document = self.document;
            return self.add_fields(&document["components"]["schemas"][name], name, path_prefix);
        }
        for combinator in ["allOf", "oneOf"] {
            let subschemas = schema[combinator].as_array().into_iter().flatten();
            subschemas.for_each(|subschema| self.add_fields(subschema, schema_name, path_prefix));
        }
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            let path = format!("{path_prefix}{name}");
            if !self.rows.iter().any(|row| row.path == path) {
                self.add_field(field, &format!("{schema_name}.{name}"), path);
            }
        }
    }

    /// Adds the row for one field, and the rows of its nested fields. `qualified_name` has the form
    /// `Schema.field`.
    fn add_field(&mut self, schema: &Value, qualified_name: &str, path: String) {
        // A nullable reference is encoded as a `oneOf` of null and the actual schema.
        let non_null =
            schema["oneOf"].as_array().into_iter().flatten().find(|variant| !has_type(variant, "null"));
        let (schema, is_nullable) =
            (non_null.unwrap_or(schema), non_null.is_some() || has_type(schema, "null"));
        let is_list = has_type(schema, "array");
        let element = if is_list { &schema["items"] } else { schema };
        let document = self.document;
        let resolved = ref_name(element).map_or(element, |name| &document["components"]["schemas"][name]);
        let type_labels = [("string", "text"), ("integer", "number"), ("boolean", "boolean")];
        let type_label = match type_labels.iter().find(|(name, _)| has_type(resolved, name)) {
            _ if is_list => "list",
            _ if schema["format"] == "date-time" => "time",
            Some((_, type_label)) => *type_label,
            None => "object",
        };
        let type_label = if is_nullable { format!("{type_label} or null") } else { type_label.to_owned() };
        let description = schema["description"].as_str().unwrap_or_default();
        self.rows.push(FieldRow {
            path: path.clone(),
            type_label,
            description: describe_field(qualified_name, description, resolved),
        });
        // Problem documents are described once, in errors.md, so their fields are not expanded.
        if ref_name(element) != Some("Problem") {
            self.add_fields(element, qualified_name, &format!("{path}{}.", if is_list { "[]" } else { "" }));
        }
    }
}

/// Builds the description of a field. The text starts with the entry in `DESCRIPTION_OVERRIDES`, or with the
/// schema's description if there is no entry. The entry in `EXTRA_NOTES` and the enum values follow.
fn describe_field(qualified_name: &str, description: &str, resolved: &Value) -> String {
    let field_name = qualified_name.rsplit('.').next().unwrap();
    let find_note = |notes: &'static [(&'static str, &'static str)]| {
        let lookup = |key: &str| notes.iter().find(|(note_key, _)| *note_key == key).map(|(_, text)| *text);
        lookup(qualified_name)
            .or_else(|| lookup(&format!(".{field_name}")).filter(|_| description.is_empty()))
    };
    let mut text =
        find_note(DESCRIPTION_OVERRIDES).map_or_else(|| simplify_description(description), str::to_owned);
    if let Some(note) = find_note(EXTRA_NOTES) {
        text = format!("{text} {note}");
    }
    let enum_values: Vec<&str> =
        resolved["enum"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    let has_undocumented_value = enum_values.iter().any(|value| !text.contains(&format!("`{value}`")));
    if has_undocumented_value { format!("{text} One of `{}`.", enum_values.join("`, `")) } else { text }
}

/// Adapts a schema description to a table cell. The time format is removed, because the page states it once
/// in its header.
fn simplify_description(description: &str) -> String {
    let description = description.replace('\n', " ").replace('|', "\\|");
    description.replace("the responding node", "this node").replace(" (RFC 3339)", "")
}

#[test]
fn fields_page_is_up_to_date() {
    assert_up_to_date("reference/http-fields.md", &fields_page());
}

#[test]
fn fields_page_documents_every_field() {
    let page = fields_page();
    let undocumented: Vec<&str> = page.lines().filter(|line| line.ends_with("|  |")).collect();
    assert!(undocumented.is_empty(), "these fields need a doc comment or an override: {undocumented:#?}");
    assert!(!page.contains("[`"), "the page must not contain rustdoc links");
    let notes = DESCRIPTION_OVERRIDES.iter().chain(EXTRA_NOTES);
    let unused: Vec<&str> = notes.filter(|(_, text)| !page.contains(*text)).map(|(name, _)| *name).collect();
    assert!(unused.is_empty(), "these notes are unused, or their fields have doc comments: {unused:?}");
}

#[test]
fn strips_time_format_from_descriptions() {
    assert_eq!(simplify_description("The join time (RFC 3339)."), "The join time.");
    let description = "The last sync with the responding node\n(RFC 3339), or null.";
    assert_eq!(simplify_description(description), "The last sync with this node, or null.");
}

// The two tables below have two kinds of key. `Schema.field` matches one field. `.field` matches that field
// name in any schema, but only where the field has no description.

/// Text that replaces a field's description, or supplies a missing one.
const DESCRIPTION_OVERRIDES: &[(&str, &str)] = &[
    (".count", "The number of keys in the range."),
    (".healthy", "Always `true`: the process is running."),
    (".ready", "Always `true`: a node that is not ready responds with 503."),
    (".tokens", "All valid access tokens."),
    ("ResultView.problem", "A [problem document](errors.md), if the operation was rejected or failed."),
];

/// Text that is appended to a field's description.
const EXTRA_NOTES: &[(&str, &str)] = &[
    // This note follows "null if the node has not joined a cluster yet".
    ("ClusterView.cluster", "In that case `members` is an empty list and `root` is an empty string."),
    (
        "ClusterView.converged_at",
        "It is 10 to 30 seconds old in a small healthy cluster, and minutes old in a cluster of hundreds of \
         members. It does not advance while a member is down, and it survives restarts.",
    ),
    (
        "ClusterView.root",
        "Members with equal roots have the same data. Roots of different clusters cannot be compared.",
    ),
    // "Forgetting" is the garbage collection of tombstones. It proceeds up to the watermark, the time up to
    // which every member has every write. `waits_for` is the member that holds the watermark back.
    (
        "ForgettingView.waits_for",
        "If a member is down, the field names that member. The field is also set in a healthy cluster, with \
         the reason `apart` and a lag of a few seconds.",
    ),
    ("ForgettingView.watermark_lag_ms", "Typically 20 to 40 seconds if all members are reachable."),
    // The governor throttles repair, and `brake` is the cause of the throttling.
    (
        "GovernorView.brake",
        "`none`: repair is not throttled; `cap`: the setting `repair_max_bytes_per_second`; `foreground`: \
         client latency has risen; `recovering`: client latency has recovered, and the limit is being raised \
         gradually; `floor`: client latency is still high, but repair is at its minimum rate.",
    ),
    // `keys_alone` counts the keys that may exist only on this node.
    ("LeaveView.keys_alone", "It is also null after the node has left without `force`."),
    (
        "LeaveView.state",
        "`member`: the node has not been asked to leave; `leaving`: it rejects writes and is handing over its \
         data; `left`: it is no longer a member.",
    ),
    ("MemberView.last_identical", "For this node itself, it is the current time."),
    (
        "MemberView.liveness",
        "`alive`: it is reachable; `suspect`: it did not respond to the latest probes, but is still treated \
         as alive; `down`: it was declared down. `left` is reserved.",
    ),
    (
        "MemberView.root",
        "During writes, roots that were reported at different times differ even in a healthy cluster. \
         `mangrove status` therefore asks each member for its current root.",
    ),
    ("NodeView.reason", "`/readyz` reports the same reason."),
    ("NodeView.warnings", "See the [warning types](http-cluster.md#health-and-readiness)."),
    ("SessionView.bytes_ideal", "The total bytes divided by this value is the overhead factor."),
    (
        "SessionView.method",
        "`sketch`: decode the differences from a rateless IBLT (invertible Bloom lookup table); `tree`: \
         descend the Merkle tree; `bulk`: skip the search and send whole ranges.",
    ),
    (
        "SessionView.outcome",
        "`identical`: the two members were verified to be in sync as of the start of the session; `more`: the \
         session reached its size limit, and the next one continues; `busy`: the peer was busy; `aborted`: \
         the peer aborted the session; `failed`: this node aborted it.",
    ),
    (
        "SessionView.phase",
        "`opening`: comparing roots; `finding`: finding the keys that differ; `exchanging`: sending the \
         missing entries; `closing`: verifying that nothing was missed, and flushing to disk; `ended`: \
         finished.",
    ),
    (
        "WaitsView.why",
        "`down`: the member is down; `wire`: it has no protocol version in common with this node; `behind`: \
         it must first fetch the data that it lacks; `silent`: it is reachable but does not report which \
         writes it has, because its garbage collection is disabled or it does not know all members; \
         `started`: it has just restarted, so its disk may be outdated until it syncs with a member that kept \
         running (if all members have just restarted, this lasts one minute; if it started alone, ten \
         minutes); `slow`: its latest progress report is old; `apart`: it has not been verified to have the \
         recent writes of some other member.",
    ),
];
