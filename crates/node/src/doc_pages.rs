//! Pages under docs/ that are made from the program, each with the test that keeps it so. docs/commands.md needs the parser,
//! and is made in `cli/reference.rs`.

use std::path::Path;

use api::PROBLEM_TYPE_PREFIX;
use http_api::{METRICS, Metric, ProblemKind};
use serde_json::Value;

use crate::settings::setting::{self, Setting, SettingGroup};
use crate::settings::table;

/// Fails the test where a page is not as the program says it. `UPDATE_DOCS=1` writes the page instead.
#[track_caller]
pub(crate) fn assert_up_to_date(name: &str, expected: &str) {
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
        "docs/{name} differs from what the program says, first in line {}: write it again with \
         UPDATE_DOCS=1 cargo test -p mangrove --lib, and read the difference",
        first_difference
            .map_or_else(|| actual.lines().count().min(expected.lines().count()) + 1, |line| line + 1)
    );
}

// docs/metrics.md, made from the table of metrics.

const METRICS_HEADER: &str = "\
# Metrics

Every node serves these metrics at `GET /metrics`, in the text format of Prometheus. They are ordered by the questions that you ask when something is wrong.

- Each node speaks for itself. Watch the worst one: `max(mangrove_difference_age_seconds)`.
- Times are in seconds, sizes in bytes. A histogram has the series `_bucket`, `_sum` and `_count`.
- Counters (`_total`) begin at 0 when the process starts. Those of repair sessions and of forgotten deletes also begin again after a damaged record was
  healed.
- `deploy/prometheus/alerts.yaml` has alerts, and the [runbook](runbook.md) says what to do at each. `deploy/grafana/mangrove.json` is a dashboard.

This page is generated from the program.
";

/// The whole page.
fn metrics_page() -> String {
    let mut text = METRICS_HEADER.to_owned();
    for group in METRICS {
        text.push_str(&format!("\n## {}\n\n| metric | kind | what it says |\n|---|---|---|\n", group.title));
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
    assert_up_to_date("metrics.md", &metrics_page());
}

// docs/errors.md, made from the kinds of problem.

const ERRORS_HEADER: &str = "\
# Errors

Every refusal and failure is a problem document (RFC 9457), of the type `application/problem+json`:

```json
{\"type\":\"urn:mangrove:problem:bad-limit\",\"title\":\"Bad limit\",\"status\":400,
 \"detail\":\"'limit' is a number from 1 to 1000. Go on from where the answer says 'next', or ask for any number with Accept: application/x-ndjson.\",
 \"instance\":\"/v1/kv?limit=0\"}
```

- `type` and `status` are part of the API: programs can rely on them. The types below follow `urn:mangrove:problem:`.
- `title` and `detail` are for people. `detail` says what to do.
- `instance` is the path and query of the request. It is left out if it is longer than 2,048 bytes.
- Every 503 that may pass has a `Retry-After` header, in seconds. Only `writes-stopped` has none.

## What to retry

| answer to a write | stored? | what to do |
|---|---|---|
| 503, and the table below says \"no\" | no | send the same request again: here after `Retry-After`, or to another node |
| 507 | no | send it to another node |
| any other error that says \"no\" | no | what the table below says: mostly, correct the request |
| `too-few-copies` | yes, by fewer members than `w` asks for | nothing: the write reaches the others |
| an error that says \"perhaps\" | not known | read the key first, here or at another node |
| no answer | not known | read the key first; after a batch, each of its keys |

If you send a write twice, without a context token and to the same node, one value remains. Two siblings with the same content remain
if you send it twice with the same token, or to two nodes that have not heard of each other's write yet. The Rust client and
the command line repeat a write at another endpoint only if it was certainly not stored.

## All types

| type | status | when | stored? | what to do |
|---|---|---|---|---|
";

const ERRORS_FOOTER: &str = "
Some requests are not valid HTTP/1: the request line cannot be parsed, there are more than 100 headers, or the target has more than
64 KiB. The node answers them with a status alone, and closes the connection.

This page is generated from the program.
";

/// The whole page.
fn errors_page() -> String {
    let mut text = ERRORS_HEADER.to_owned();
    text.extend(ProblemKind::ALL.iter().copied().map(error_row));
    text + ERRORS_FOOTER
}

fn error_row(kind: ProblemKind) -> String {
    let stored = match kind.stored() {
        Some(false) => "no",
        Some(true) => "**yes**",
        None => "perhaps",
    };
    let (slug, status) = (kind.slug(), kind.status().as_u16());
    format!("| `{slug}` | {status} | {} | {stored} | {} |\n", kind.description(), kind.remedy())
}

#[test]
fn errors_page_is_up_to_date() {
    assert_up_to_date("errors.md", &errors_page());
}

/// The client repeats a write elsewhere by what it makes of a problem alone.
#[test]
fn client_agrees_with_errors_page_on_unstored_writes() {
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

// docs/configuration.md, made from the table of settings.

const CONFIGURATION_HEADER: &str = "\
# Configuration

The settings of `mangrove serve`. Each is a flag, an environment variable and a key of a TOML file. A flag wins over the variable, the
variable over the file, and the file over the default.

<!-- not run: tests/cli_tools.rs does each of these, with ports of its own -->
```console
$ mangrove init                                         # write mangrove.toml: every setting, explained, at its default
$ mangrove serve --config mangrove.toml                 # or MANGROVE_CONFIG=mangrove.toml
$ mangrove serve --config mangrove.toml --print-config  # print the effective settings and the source of each, then exit
```

- **Names.** `repair_interval` in the file is `--repair-interval` as a flag and `MANGROVE_REPAIR_INTERVAL` in the environment.
- **Durations** need a unit: `500ms`, `10s`, `2m` (minutes), `1h`, `7d`.
- **Sizes** may have one: `65536`, `64KiB`, `1MiB`; `kB`, `MB` and `GB` are thousands.
- **Switches** are `on` or `off`. `true`, `yes`, `1` and `false`, `no`, `0` also work. A switch that is off by default may stand alone as a
  flag: `--found` is `--found=on`.
- **Paths** may begin with `~/` and stand in quotes, also where no shell reads them: in a file of variables, in TOML, or in
  `--data-dir=`. `~NAME`, an unpaired quote and, except in flags, `$NAME` are refused. If a file has exactly the name that you wrote, it is used.
- **Mistakes.** An unknown flag, an unknown key of the file or a wrong value ends the start with exit code 2. The message says where it stands and what is
  expected. An unknown variable that begins with `MANGROVE_` is only a warning, because container platforms set such variables.

These variables are not settings:

| variable | |
|---|---|
| `MANGROVE_CONFIG` | the settings file |
| `MANGROVE_LOG`, or else `RUST_LOG` | replaces `log_level` by a filter such as `info,gossip=debug` |
| `MANGROVE_ENDPOINTS`, `MANGROVE_TOKEN`, `MANGROVE_TOKEN_FILE`, `MANGROVE_CA` | for the [commands that ask nodes](commands.md#options-for-asking-nodes) |

This page is generated from the program.
";

/// The whole page.
fn configuration_page() -> String {
    let mut text = CONFIGURATION_HEADER.to_owned();
    for group in SettingGroup::ALL {
        text.push_str(&format!(
            "\n## {}\n\n| setting | default | what it does |\n|---|---|---|\n",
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
    assert_up_to_date("configuration.md", &configuration_page());
}

#[test]
fn every_setting_appears_in_page_and_sample_file() {
    let (page, file) = (configuration_page(), setting::sample_file());
    for setting in table::all() {
        assert!(page.contains(&format!("| `{}` |", setting.key)), "{}", setting.key);
        assert_eq!(file.contains(&format!("\n#{} = ", setting.key)), !setting.is_secret(), "{}", setting.key);
    }
}

// docs/http-fields.md, made from the schemas of the OpenAPI document. `notes` adds what a schema cannot say.

const FIELDS_HEADER: &str = "\
# JSON fields

What the answers of the API consist of, request by request. [http.md](http.md) and [http-cluster.md](http-cluster.md) explain the requests
and have examples.

- A dot leads into an object, and `[]` into each element of a list: `members[].name` is the name of each member.
- A `time` is RFC 3339 in UTC, with milliseconds. Moments that end in `_ms` are milliseconds since 1970.
- A field that may be null may also be left out.
- \"This node\" is the one that answers.
- New fields may be added. Ignore those that you do not know.

This page is generated from the program. `/openapi.json` has the same as schemas.
";

/// The fields of one answer.
struct FieldTable<'a> {
    document: &'a Value,
    rows: Vec<FieldRow>,
}

struct FieldRow {
    path: String,
    kind: String,
    description: String,
}

/// The whole page.
fn fields_page() -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../http/src/openapi/openapi.json");
    let document: Value = serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    let mut text = FIELDS_HEADER.to_owned();
    for (schema, requests) in response_schemas(&document) {
        let mut field_table = FieldTable { document: &document, rows: Vec::new() };
        field_table.add_fields(&document["components"]["schemas"][&schema], &schema, "");
        text.push_str(&format!("\n## {}\n\n", requests.join(", ")));
        text.push_str("| field | type | meaning |\n|---|---|---|\n");
        let row = |FieldRow { path, kind, description }: &FieldRow| {
            format!("| `{path}` | {kind} | {description} |\n")
        };
        text.extend(field_table.rows.iter().map(row));
    }
    text
}

/// The schema of each JSON answer, and the requests that are answered so.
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

/// The name of the schema that is meant by a reference.
fn ref_name(schema: &Value) -> Option<&str> {
    schema["$ref"].as_str()?.rsplit('/').next()
}

/// Whether a schema is of a type, maybe among others.
fn has_type(schema: &Value, name: &str) -> bool {
    let kind = &schema["type"];
    kind == name || kind.as_array().is_some_and(|kinds| kinds.iter().any(|kind| kind == name))
}

impl FieldTable<'_> {
    /// Adds the fields of a schema, called `owner`, that stand behind `before`.
    fn add_fields(&mut self, schema: &Value, owner: &str, path_prefix: &str) {
        if let Some(name) = ref_name(schema) {
            let document = self.document;
            return self.add_fields(&document["components"]["schemas"][name], name, path_prefix);
        }
        for combinator in ["allOf", "oneOf"] {
            let subschemas = schema[combinator].as_array().into_iter().flatten();
            subschemas.for_each(|subschema| self.add_fields(subschema, owner, path_prefix));
        }
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            let path = format!("{path_prefix}{name}");
            if !self.rows.iter().any(|row| row.path == path) {
                self.add_field(field, &format!("{owner}.{name}"), path);
            }
        }
    }

    fn add_field(&mut self, schema: &Value, name: &str, path: String) {
        // What may be null is one of two.
        let non_null =
            schema["oneOf"].as_array().into_iter().flatten().find(|variant| !has_type(variant, "null"));
        let (schema, is_nullable) =
            (non_null.unwrap_or(schema), non_null.is_some() || has_type(schema, "null"));
        let is_list = has_type(schema, "array");
        let element = if is_list { &schema["items"] } else { schema };
        let document = self.document;
        let resolved = ref_name(element).map_or(element, |name| &document["components"]["schemas"][name]);
        let kinds = [("string", "text"), ("integer", "number"), ("boolean", "boolean")];
        let kind = match kinds.iter().find(|(name, _)| has_type(resolved, name)) {
            _ if is_list => "list",
            _ if schema["format"] == "date-time" => "time",
            Some((_, kind)) => *kind,
            None => "object",
        };
        let kind = if is_nullable { format!("{kind} or null") } else { kind.to_owned() };
        let description = schema["description"].as_str().unwrap_or_default();
        self.rows.push(FieldRow {
            path: path.clone(),
            kind,
            description: describe_field(name, description, resolved),
        });
        // A problem looks the same everywhere.
        if ref_name(element) != Some("Problem") {
            self.add_fields(element, name, &format!("{path}{}.", if is_list { "[]" } else { "" }));
        }
    }
}

/// What a field means: what its schema says, what is known beside that, and the words that it may be.
fn describe_field(name: &str, description: &str, resolved: &Value) -> String {
    let field = name.rsplit('.').next().unwrap();
    let find_note = |notes: &'static [(&'static str, &'static str)]| {
        let lookup = |key: &str| notes.iter().find(|(note_key, _)| *note_key == key).map(|(_, text)| *text);
        lookup(name).or_else(|| lookup(&format!(".{field}")).filter(|_| description.is_empty()))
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

/// The page says once, and in the column of types, how a time looks.
fn simplify_description(description: &str) -> String {
    let description =
        description.replace('\n', " ").replace('|', "\\|").replace("the answering node", "this node");
    description.replace(", RFC 3339;", ",").replace(", RFC 3339", "")
}

#[test]
fn fields_page_is_up_to_date() {
    assert_up_to_date("http-fields.md", &fields_page());
}

#[test]
fn fields_page_documents_every_field() {
    let page = fields_page();
    let undocumented: Vec<&str> = page.lines().filter(|line| line.ends_with("|  |")).collect();
    assert!(undocumented.is_empty(), "these want a description in the code, or a note: {undocumented:#?}");
    assert!(!page.contains("[`"), "a link of rustdoc leads nowhere here");
    let notes = DESCRIPTION_OVERRIDES.iter().chain(EXTRA_NOTES);
    let unused: Vec<&str> = notes.filter(|(_, text)| !page.contains(*text)).map(|(name, _)| *name).collect();
    assert!(unused.is_empty(), "no field is called so any more, or it has a description: {unused:?}");
}

#[test]
fn strips_time_format_from_descriptions() {
    assert_eq!(simplify_description("When it joined, RFC 3339."), "When it joined.");
    let description = "When it agreed with the answering node,\nRFC 3339; null when never.";
    assert_eq!(simplify_description(description), "When it agreed with this node, null when never.");
}

// What the schemas do not say of fields. A note is for `Schema.field`, or for each `.field` without a description.

/// In place of a field's description, or where it has none.
const DESCRIPTION_OVERRIDES: &[(&str, &str)] = &[
    (".content_type", "The `Content-Type` that the writer sent."),
    (".count", "How many keys there are."),
    (".dot", "Names the write: its time and its writer."),
    (".etag", "The version, as the `ETag` of a GET has it, without quotes."),
    (".expires", "When the value expires. Null if it does not."),
    (".healthy", "Always `true`: the program runs."),
    (".ready", "Always `true`: a node that is not ready answers 503."),
    (".status", "The HTTP status that a request of its own would have had."),
    (".time", "The writer's timestamp. Clocks order siblings for people, and decide nothing."),
    (".tokens", "All access tokens that are valid."),
    ("AgreementView.converged_at", "As in `GET /v1/cluster`."),
    ("AgreementView.difference_age_ms", "As in `GET /v1/cluster`."),
    (
        "AgreementView.pairs",
        "Every pair of members. Empty in a cluster of more than 50: use `members[].holds_until` of `GET /v1/cluster`.",
    ),
    (
        "ClusterView.converged_at",
        "Up to this time all members hold everything that any member held. Null before that is known, and after a member has joined or \
         started, until it says what it holds.",
    ),
    (
        "DamageView.held_again",
        "Of the damaged records: those whose keys have values again, from other members.",
    ),
    ("DamageView.held_by_none", "Of the damaged records: those whose keys no other member had."),
    ("EvictView.needed", "How many members had to agree."),
    ("EvictView.promised", "How many members agreed. Null if nobody was asked."),
    (
        "ForgettingView.on",
        "Whether this node forgets deletes (`forget_deletes`). If it is off on one member, the others forget only deletes that are older \
         than that member's last start.",
    ),
    ("ForgettingView.horizon", "Values that expire up to this time have expired for every member."),
    (
        "ForgettingView.waits_for",
        "The member that keeps deletes from being forgotten further. While a member is down it is that one. A healthy cluster has one, too, \
         `apart` by some seconds. Null if this node does not forget deletes.",
    ),
    (
        "ForgettingView.watermark",
        "Every write up to this time is known to every member. Deletes are forgotten up to here. Null before there is one.",
    ),
    (
        "ImportView.changes",
        "In a dry run: the keys that would be written, up to 1,000. Left out if there are none.",
    ),
    (
        "MemberView.holds_until",
        "It holds everything that any member held at this time, as far as this node has heard. Null if that is not known.",
    ),
    ("MemberView.joined", "When it joined, by the clock of the member that added it."),
    ("ResultView.problem", "Why not: a [problem document](errors.md)."),
    ("ScrubView.bytes", "Bytes of the entries that it has checked."),
    ("ScrubView.entries", "Entries that it has checked."),
    ("SiblingsView.siblings", "All siblings, the latest first."),
    ("WaitingView.purged_bytes", "Bytes of the purged ones."),
    ("WaitingView.tombstone_bytes", "Bytes of the tombstones in the tree."),
];

/// Behind a field's description.
const EXTRA_NOTES: &[(&str, &str)] = &[
    ("ClusterView.cluster", "`members` is then empty, and `root` an empty text."),
    (
        "ClusterView.converged_at",
        "It is 10 to 30 seconds ago in a small healthy cluster, and minutes in one of hundreds. It stands still while a member is down, \
         and survives restarts.",
    ),
    (
        "ClusterView.root",
        "Members with equal roots hold the same data. Roots of different clusters cannot be compared.",
    ),
    ("ForgettingView.watermark_lag_ms", "20 to 40 seconds if all members answer."),
    (
        "GovernorView.brake",
        "`none`; `cap`: the setting `repair_max_bytes_per_second`; `foreground`: clients wait longer than usual; `recovering`: \
         they no longer do, and repair speeds up step by step; `floor`: clients wait, and repair goes no slower.",
    ),
    ("LeaveView.keys_alone", "Also null once it has left without force."),
    (
        "LeaveView.state",
        "`member`: nobody has told it to leave; `leaving`: it takes no writes and hands over what it holds; `left`: done.",
    ),
    ("MemberView.last_identical", "For this node itself: now."),
    (
        "MemberView.liveness",
        "`alive`; `suspect`: it did not answer the last probes, and is treated as alive; `down`. `left` is reserved.",
    ),
    (
        "MemberView.root",
        "While there are writes, roots that were heard at different moments differ although all is well. `mangrove status` asks each member for \
         its own.",
    ),
    ("NodeView.reason", "`/readyz` says the same."),
    ("NodeView.warnings", "[The types](http-cluster.md#health-and-readiness)."),
    ("SessionView.bytes_ideal", "All bytes divided by this is the overhead."),
    ("SessionView.method", "`sketch`; `tree`; `bulk`: whole ranges are sent."),
    (
        "SessionView.outcome",
        "`identical`: the two were proven identical, as of its start; `more`: it exchanged as much as one session takes, and the next one \
         continues; `busy`: the peer had no time; `aborted`: the peer gave up; `failed`: this node gave up.",
    ),
    (
        "SessionView.phase",
        "`opening`: the two compare their roots; `finding`: they look for what differs; `exchanging`; `closing`: they check that nothing was missed, \
         and write it to disk; `ended`.",
    ),
    ("TreeView.entries", "More than 1,024 are too many."),
    (
        "WaitsView.why",
        "`down`; `wire`: it speaks no protocol version that this node speaks; `behind`: it must fetch what it lacks first; `silent`: it answers, \
         and does not say what it holds, because it does not forget deletes or does not know all members; `started`: it has just started, and its disk may be an old one \
         until it has met a member that was running all along (if all have just started, for a minute; if it started alone, for ten); `slow`: \
         what it said last is old; `apart`: what it holds of some member is old.",
    ),
];
