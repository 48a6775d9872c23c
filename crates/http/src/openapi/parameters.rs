//! The parameters and headers of requests, each described once, and the schemas of what people write in them.

use utoipa::openapi::path::{Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::schema::{AnyOfBuilder, ObjectBuilder, Type};
use utoipa::openapi::{RefOr, Required, Schema, SchemaFormat};

use crate::options::REPLICA_COUNT_MAX;
use crate::{ACCESS_TOKEN_NAME_BYTES_MAX, CONTENT_TYPE_BYTES_MAX, LIST_LIMIT_MAX};
use model::KEY_BYTES_MAX;

/// A duration with its unit, such as `30s`; the format's name is our own.
pub(crate) fn duration() -> ObjectBuilder {
    string().format(Some(SchemaFormat::Custom("duration-with-unit".to_owned())))
}

/// Any text.
pub(crate) fn string() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::String)
}

/// True or false.
pub(crate) fn boolean() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::Boolean)
}

/// A key in JSON.
pub(crate) fn key() -> ObjectBuilder {
    string().min_length(Some(1)).format(Some(SchemaFormat::Custom("percent-encoded".to_owned())))
}

/// Printable ASCII, as content types are.
pub(crate) fn content_type() -> ObjectBuilder {
    string().max_length(Some(CONTENT_TYPE_BYTES_MAX)).pattern(Some("^[ -~]*$"))
}

fn parameter(
    location: ParameterIn,
    name: &str,
    schema: impl Into<RefOr<Schema>>,
    description: &str,
) -> ParameterBuilder {
    let builder = ParameterBuilder::new().name(name).parameter_in(location).required(Required::False);
    builder.schema(Some(schema)).description(Some(description))
}

fn query(name: &str, schema: impl Into<RefOr<Schema>>, description: &str) -> Parameter {
    parameter(ParameterIn::Query, name, schema, description).build()
}

fn header(name: &str, schema: impl Into<RefOr<Schema>>, description: &str) -> Parameter {
    parameter(ParameterIn::Header, name, schema, description).build()
}

fn key_string() -> ObjectBuilder {
    string().max_length(Some(KEY_BYTES_MAX))
}

/// The key behind `/v1/kv/`.
pub(crate) fn key_in_path() -> Parameter {
    let schema = key_string().min_length(Some(1));
    let description = "1 to 1,024 bytes of any kind, percent-encoded; slashes may stand as they are.";
    parameter(ParameterIn::Path, "key", schema, description).required(Required::True).build()
}

/// `?key=`.
pub(crate) fn key_in_query(required: Required) -> Parameter {
    let schema = key_string().min_length(Some(1));
    let description = "The key, for those that a URL library would fold away. A plus sign is a space here.";
    parameter(ParameterIn::Query, "key", schema, description).required(required).build()
}

/// The digits behind `/v1/tree/`.
pub(crate) fn tree_path() -> Parameter {
    let description = "What the tokens of a range begin with: up to 16 hexadecimal digits.";
    let schema = string().pattern(Some("^[0-9a-fA-F]{1,16}$"));
    parameter(ParameterIn::Path, "path", schema, description).required(Required::True).build()
}

/// The name of an access token.
pub(crate) fn access_token_name() -> ObjectBuilder {
    string().pattern(Some(format!("^[A-Za-z0-9_-][A-Za-z0-9._-]{{0,{}}}$", ACCESS_TOKEN_NAME_BYTES_MAX - 1)))
}

/// The name behind `/v1/tokens/`.
pub(crate) fn access_token_name_in_path() -> Parameter {
    parameter(ParameterIn::Path, "name", access_token_name(), "Its name.").required(Required::True).build()
}

/// `member` of the dashboard.
pub(crate) fn member_filter() -> Parameter {
    query(
        "member",
        string().max_length(Some(256)),
        "In a large cluster: show only members whose names have this in them.",
    )
}

/// `Mangrove-Context`.
pub(crate) fn context(description: &str) -> Parameter {
    let schema = string().format(Some(SchemaFormat::Custom("context-token".to_owned())));
    header("Mangrove-Context", schema, description)
}

/// `Content-Type`, kept with a value.
pub(crate) fn content_type_header() -> Parameter {
    header("Content-Type", content_type(), "What the value is. It is kept and given back.")
}

fn replica_count(name: &str, description: &str) -> Parameter {
    let number =
        ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(1)).maximum(Some(REPLICA_COUNT_MAX));
    let schema = AnyOfBuilder::new().item(number).item(string().enum_values(Some(["quorum", "all"])));
    query(name, schema, description)
}

fn timeout() -> Parameter {
    query("timeout", duration(), "How long that may take, 1 ms to 20 s; 5 s if not given.")
}

/// `w` and `timeout`.
pub(crate) fn write_options() -> [Parameter; 2] {
    let description = "How many members must have it on disk before the answer: a number, `quorum` or `all`; 1 if not given.";
    [replica_count("w", description), timeout()]
}

/// `r` and `timeout`.
pub(crate) fn read_options() -> [Parameter; 2] {
    let description = "How many members must say what they hold before the answer: a number, `quorum` or `all`; 1 if not given.";
    [replica_count("r", description), timeout()]
}

/// `If-Match` and `If-None-Match` of a write.
pub(crate) fn write_conditions() -> [Parameter; 2] {
    [
        header(
            "If-Match",
            etag_list(),
            "Write only if the value is still one of these versions; `*`: if there is one.",
        ),
        header(
            "If-None-Match",
            etag_list(),
            "Write only if the value is none of these versions; `*`: if there is none.",
        ),
    ]
}

/// `If-None-Match` of a read.
pub(crate) fn read_if_none_match() -> Parameter {
    header("If-None-Match", string(), "The version that the client holds: 304 if it is still the latest.")
}

/// `If-Match` of a read.
pub(crate) fn read_if_match() -> Parameter {
    header("If-Match", etag_list(), "Answer only if the latest version is one of these; else 412.")
}

fn etag_list() -> ObjectBuilder {
    string().pattern(Some("^(\\*|(W/)?\"[!#-~]*\"(, ?(W/)?\"[!#-~]*\")*)$"))
}

/// `ttl` and `add` of a PUT.
pub(crate) fn put_params() -> [Parameter; 2] {
    [
        query(
            "ttl",
            duration(),
            "After how long the value expires, 1 ms to 100 years; without it, it stays.",
        ),
        query(
            "add",
            boolean(),
            "Add the value beside all that the key has, replacing nothing; not with a context token.",
        ),
    ]
}

/// `siblings` and `wait` of a GET.
pub(crate) fn get_params() -> [Parameter; 2] {
    let description = "Answer once the value is another than `If-None-Match` says, or after this time, 10 min at most; not with \
                 `siblings`.";
    [
        query("siblings", boolean(), "Show every sibling, the latest first."),
        query("wait", duration(), description),
    ]
}

/// `prefix`, `start` and `end`.
pub(crate) fn range() -> [Parameter; 3] {
    [
        prefix(),
        query("start", key_string(), "Only keys from these bytes on, themselves included."),
        query("end", key_string(), "Only keys before these bytes."),
    ]
}

/// `prefix`.
pub(crate) fn prefix() -> Parameter {
    query("prefix", key_string(), "Only keys that begin with these bytes.")
}

/// How a listing looks.
pub(crate) fn list_params() -> [Parameter; 6] {
    let number =
        ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(1)).maximum(Some(LIST_LIMIT_MAX as u64));
    let values = AnyOfBuilder::new().item(boolean()).item(string().enum_values(Some(["text"])));
    [
        query(
            "limit",
            number,
            "How many rows at most; 100 if not given. As lines: any number, and all if not given.",
        ),
        query("reverse", boolean(), "From the last key to the first."),
        query(
            "delimiter",
            key_string(),
            "Fold keys in which these bytes follow behind the prefix, as folders.",
        ),
        query("keys", boolean(), "Keys alone, which costs least; not with `values`."),
        query("values", values, "With values: `true` in base64, `text` as text where they are."),
        query("count", boolean(), "Only how many keys there are; with a range and nothing else."),
    ]
}

/// What a deletion of many keys takes beside its range.
pub(crate) fn range_delete_params() -> [Parameter; 3] {
    let number = ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(1));
    [
        query("limit", number, "How many keys at most."),
        query("dry_run", boolean(), "Delete nothing, and say how many keys it would be."),
        query("all", boolean(), "All keys are meant: needed where there is no `prefix`."),
    ]
}

/// What a watch takes beside its prefix.
pub(crate) fn watch_params() -> [Parameter; 4] {
    let id = || string().pattern(Some("^[0-9a-f]{16}-[0-9]{1,19}$"));
    [
        query("values", boolean(), "Events carry values, in base64."),
        query(
            "timeout",
            duration(),
            "The watch ends after this time, 1 ms to 24 h; without it, it does not end by itself.",
        ),
        query("last_event_id", id(), "As the header, which counts where both are there."),
        header("Last-Event-ID", id(), "The last event that was seen: what has changed since is told first."),
    ]
}

/// What an import takes.
pub(crate) fn import_params() -> [Parameter; 3] {
    [
        query("bring_back", boolean(), "Values come back whose keys were deleted since."),
        query(
            "restore",
            boolean(),
            "Each key becomes what it was: its values take the place of newer ones, too.",
        ),
        query("dry_run", boolean(), "Nothing is stored: what would become of the values is said."),
    ]
}

/// An object of any kind.
pub(crate) fn any_object() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::Object)
}
