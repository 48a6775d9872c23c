//! The OpenAPI definitions of request parameters and headers, and the schemas of their values.
//!
//! *Siblings* are the concurrent values of one key.

use model::KEY_BYTES_MAX;
use service::{ACCESS_TOKEN_NAME_BYTES_MAX, CONTENT_TYPE_BYTES_MAX, FOLLOW_PROTOCOL};
use utoipa::openapi::path::{Parameter, ParameterBuilder, ParameterIn};
use utoipa::openapi::schema::{AnyOfBuilder, ObjectBuilder, Type};
use utoipa::openapi::{KnownFormat, RefOr, Required, Schema, SchemaFormat};

use crate::request::options::{LIST_LIMIT_MAX, REPLICA_COUNT_MAX};

/// Returns the schema of a duration such as `30s`. The format name is specific to Mangrove.
pub(crate) fn duration_schema() -> ObjectBuilder {
    string().min_length(Some(2)).format(Some(SchemaFormat::Custom("duration-with-unit".to_owned())))
}

pub(crate) fn string() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::String)
}

pub(crate) fn boolean() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::Boolean)
}

/// Returns the schema of a percent-encoded key in JSON.
pub(crate) fn percent_encoded_key_schema() -> ObjectBuilder {
    string().min_length(Some(1)).format(Some(SchemaFormat::Custom("percent-encoded".to_owned())))
}

pub(crate) fn content_type_schema() -> ObjectBuilder {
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

pub(crate) fn query(name: &str, schema: impl Into<RefOr<Schema>>, description: &str) -> Parameter {
    parameter(ParameterIn::Query, name, schema, description).build()
}

fn header(name: &str, schema: impl Into<RefOr<Schema>>, description: &str) -> Parameter {
    parameter(ParameterIn::Header, name, schema, description).build()
}

/// Returns the schema of a parameter that holds a key or part of a key.
fn key_bytes_schema() -> ObjectBuilder {
    string().max_length(Some(KEY_BYTES_MAX))
}

pub(crate) fn key_in_path() -> Parameter {
    let schema = key_bytes_schema().min_length(Some(1));
    let description = "The key: 1 to 1,024 arbitrary bytes, percent-encoded. Slashes need no encoding.";
    parameter(ParameterIn::Path, "key", schema, description).required(Required::True).build()
}

pub(crate) fn key_in_query(required: Required) -> Parameter {
    let schema = key_bytes_schema().min_length(Some(1));
    let description = "The key. Use this form for keys that a URL library would normalize in a path. A plus \
                       sign means a space here.";
    parameter(ParameterIn::Query, "key", schema, description).required(required).build()
}

/// Describes the `path` parameter of `/v1/tree/{path}`. It selects a range of tokens, which are the hash
/// positions of keys.
pub(crate) fn tree_path() -> Parameter {
    let description = "Up to 16 hexadecimal digits. Selects the keys whose token (hash) starts with them.";
    let schema = string().pattern(Some("^[0-9a-fA-F]{1,16}$"));
    parameter(ParameterIn::Path, "path", schema, description).required(Required::True).build()
}

pub(crate) fn access_token_name_schema() -> ObjectBuilder {
    string().pattern(Some(format!("^[A-Za-z0-9_-][A-Za-z0-9._-]{{0,{}}}$", ACCESS_TOKEN_NAME_BYTES_MAX - 1)))
}

pub(crate) fn access_token_name_in_path() -> Parameter {
    parameter(ParameterIn::Path, "name", access_token_name_schema(), "The name of the access token.")
        .required(Required::True)
        .build()
}

/// Describes the name of a bundle or an agent.
pub(crate) fn name_in_path(name: &str, description: &str) -> Parameter {
    let schema = string().pattern(Some("^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$"));
    parameter(ParameterIn::Path, name, schema, description).required(Required::True).build()
}

/// Describes the dashboard's `member` parameter.
pub(crate) fn member_filter() -> Parameter {
    query(
        "member",
        string().max_length(Some(256)),
        "In a large cluster, show only members whose names contain this text.",
    )
}

/// Describes the header for a context token, which records the writes to a key that the client has seen.
pub(crate) fn context_token_header(description: &str) -> Parameter {
    let schema = string().format(Some(SchemaFormat::Custom("context-token".to_owned())));
    header("Mangrove-Context", schema, description)
}

/// Describes the headers with which a follower upgrades its connection.
pub(crate) fn upgrade_headers() -> [Parameter; 3] {
    let required_header = |name, value: &str, description| {
        let schema = string().enum_values(Some([value]));
        parameter(ParameterIn::Header, name, schema, description).required(Required::True).build()
    };
    [
        required_header("Connection", "upgrade", "Asks for a change of protocol."),
        required_header("Upgrade", FOLLOW_PROTOCOL, "The name and version of the protocol."),
        header(
            "Mangrove-Follow-Features",
            string(),
            "The optional features that the follower accepts, such as `compression`. Unknown ones are ignored.",
        ),
    ]
}

pub(crate) fn content_type_header() -> Parameter {
    header(
        "Content-Type",
        content_type_schema(),
        "The media type of the value. It is stored and returned by reads.",
    )
}

fn replica_count_param(name: &str, levels: &[&str], description: &str) -> Parameter {
    let integer_schema =
        ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(1)).maximum(Some(REPLICA_COUNT_MAX));
    let schema =
        AnyOfBuilder::new().item(integer_schema).item(string().enum_values(Some(levels.iter().copied())));
    query(name, schema, description)
}

fn timeout_param() -> Parameter {
    query(
        "timeout",
        duration_schema(),
        "How long to wait for other members, from 1 ms to 20 s. The default is 5 s.",
    )
}

pub(crate) fn write_options() -> [Parameter; 3] {
    let description = "The number of members that must have the write on disk before the response: a \
                       number, `quorum`, `all`, or `two-zones` for members in two zones. By default, the write \
                       waits for a majority while there is one. A majority decides a condition, unless `w` is 1.";
    [
        replica_count_param("w", &["quorum", "all", "two-zones"], description),
        skip_read_param(),
        timeout_param(),
    ]
}

fn skip_read_param() -> Parameter {
    let description = "With 1, the write acts on this node's value alone. By default, a write that needs other \
                       members first reads the key from them.";
    query("r", ObjectBuilder::new().schema_type(Type::Integer).enum_values(Some([1])), description)
}

pub(crate) fn read_options() -> [Parameter; 2] {
    let description = "The number of members that must respond to the read: a number, `quorum` or `all`. The default is 1. \
         With `linearizable`, the read takes effect in one order with the key's conditional writes.";
    [replica_count_param("r", &["quorum", "all", "linearizable"], description), timeout_param()]
}

/// Describes `field` and `element`. `purpose` completes the phrase "the field of a hash ...".
pub(crate) fn part_params(purpose: &str) -> [Parameter; 2] {
    [
        query(
            "field",
            key_bytes_schema(),
            &format!("The field of a hash {purpose}, instead of the whole key."),
        ),
        query(
            "element",
            key_bytes_schema(),
            &format!("The element of a set {purpose}, instead of the whole key. It excludes `field`."),
        ),
    ]
}

pub(crate) fn amount_schema() -> ObjectBuilder {
    ObjectBuilder::new()
        .schema_type(Type::Integer)
        .format(Some(SchemaFormat::KnownFormat(KnownFormat::Int64)))
        .minimum(Some(i64::MIN))
        .maximum(Some(i64::MAX))
}

pub(crate) fn new_ttl_schema() -> AnyOfBuilder {
    AnyOfBuilder::new().item(duration_schema()).item(string().enum_values(Some(["none"])))
}

pub(crate) fn patch_params() -> [Parameter; 2] {
    let ttl_description =
        "The new time to live, or `none`. With `incr`, it applies only if the key has no time to live yet.";
    [
        query("incr", amount_schema(), "The amount to add to the counter."),
        query("ttl", new_ttl_schema(), ttl_description),
    ]
}

pub(crate) fn write_conditions() -> [Parameter; 2] {
    [
        header(
            "If-Match",
            etag_list_schema(),
            "Write only if the latest value is one of these versions, and keep the siblings that are not listed. \
             With `*`, write only if a value exists.",
        ),
        header(
            "If-None-Match",
            etag_list_schema(),
            "Write only if the value is none of these versions. With `*`, write only if no value exists.",
        ),
    ]
}

pub(crate) fn unless_prefix_header() -> Parameter {
    header(
        "Mangrove-Unless-Prefix",
        string().pattern(Some(format!("^([!-$&-~]|%[0-9A-Fa-f]{{2}}){{1,{KEY_BYTES_MAX}}}$"))),
        "Write only if the member's own copy has no key with this percent-encoded prefix. No majority decides this.",
    )
}

pub(crate) fn if_none_match_for_read() -> Parameter {
    header(
        "If-None-Match",
        string(),
        "The version that the client has. The response is 304 if that is still the latest.",
    )
}

pub(crate) fn if_match_for_read() -> Parameter {
    header("If-Match", etag_list_schema(), "Respond with 412 unless the latest version is one of these.")
}

fn etag_list_schema() -> ObjectBuilder {
    string().pattern(Some("^(\\*|(W/)?\"[!#-~]*\"(, ?(W/)?\"[!#-~]*\")*)$"))
}

pub(crate) fn put_params() -> [Parameter; 2] {
    [
        query(
            "ttl",
            duration_schema(),
            "The time after which the value expires, from 1 ms to 100 years. By default it does not expire.",
        ),
        query(
            "add",
            boolean(),
            "Add the value as a sibling, and keep the existing values. Cannot be combined with a context \
             token.",
        ),
    ]
}

pub(crate) fn get_params() -> [Parameter; 3] {
    let description = "Wait until the value no longer matches `If-None-Match`, for at most this duration \
                       (up to 10 min). Cannot be combined with `siblings`.";
    [
        query("siblings", boolean(), "Return all siblings, the latest first."),
        query("wait", duration_schema(), description),
        query("raw", string(), "Has no effect, and needs no value. Consul requires it for the bare value."),
    ]
}

/// Describes the parameters that select a range of keys.
pub(crate) fn range_params() -> [Parameter; 3] {
    [
        prefix_param(),
        query("start", key_bytes_schema(), "The inclusive lower bound of the key range."),
        query("end", key_bytes_schema(), "The exclusive upper bound of the key range."),
    ]
}

pub(crate) fn prefix_param() -> Parameter {
    query("prefix", key_bytes_schema(), "Include only keys that start with these bytes.")
}

pub(crate) fn usage_params() -> [Parameter; 3] {
    [
        prefix_param(),
        query(
            "delimiter",
            key_bytes_schema(),
            "The bytes that end a folder's name. The default is `/`, and an empty delimiter gives no folders.",
        ),
        query("after", key_bytes_schema(), "The `next` of the previous page."),
    ]
}

/// Describes the parameters of a listing, apart from its range.
pub(crate) fn list_params() -> [Parameter; 6] {
    let integer_schema =
        ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(1)).maximum(Some(LIST_LIMIT_MAX as u64));
    [
        query(
            "limit",
            integer_schema,
            "The maximum number of rows. The default is 100. An NDJSON stream accepts any limit, and has \
             none by default.",
        ),
        query("reverse", boolean(), "List in descending key order."),
        query(
            "delimiter",
            key_bytes_schema(),
            "Group keys that contain these bytes after the prefix into common prefixes, like directories.",
        ),
        query(
            "keys",
            boolean(),
            "Return only the keys. This is the cheapest listing. Cannot be combined with `values`.",
        ),
        query(
            "values",
            values_schema(),
            "Include values: `true` for base64, or `text` for plain text if the value is UTF-8.",
        ),
        query(
            "count",
            boolean(),
            "Return only the number of keys. Can be combined only with range parameters.",
        ),
    ]
}

/// Describes the parameters of a range delete, apart from its range.
pub(crate) fn range_delete_params() -> [Parameter; 4] {
    let integer_schema =
        ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(1)).maximum(Some(u64::MAX));
    [
        query("limit", integer_schema, "The maximum number of keys to delete."),
        query("dry_run", boolean(), "Count the keys that would be deleted, without deleting them."),
        query("all", boolean(), "Confirms that any key may be deleted. Required if there is no `prefix`."),
        query(
            "undo",
            string().pattern(Some("^(true|false|[!-~]+-[0-9a-f]+)$")),
            "With `false`, the deleted values are not saved. The `undo.id` of an earlier response continues that \
             delete. With `true`, a dry run estimates how many keys cannot be saved.",
        ),
    ]
}

/// Describes the parameters of a watch, apart from its prefix.
fn values_schema() -> AnyOfBuilder {
    AnyOfBuilder::new().item(boolean()).item(string().enum_values(Some(["text"])))
}

pub(crate) fn watch_params() -> [Parameter; 8] {
    let event_id_schema = || string().pattern(Some("^[0-9a-f]{16}-[0-9]{1,19}$"));
    [
        query(
            "values",
            values_schema(),
            "Include values in events: `true` for base64, or `text` for plain text if the value is UTF-8.",
        ),
        query(
            "metadata",
            boolean(),
            "With `false`, a `put` has only the key and the value. The default is `true`.",
        ),
        query("initial", boolean(), "Send the current values first, and again after every `reset`."),
        query(
            "renewals",
            boolean(),
            "With `false`, which needs `initial`, the node may omit a `put` that repeats the value and the content \
             type of a key with a TTL. The default is `true`.",
        ),
        query(
            "heartbeat",
            duration_schema(),
            "Send a `heartbeat` event at this interval, from 100 ms to 5 min.",
        ),
        query(
            "timeout",
            duration_schema(),
            "End the watch after this duration, from 1 ms to 24 h. By default it runs indefinitely.",
        ),
        query(
            "last_event_id",
            event_id_schema(),
            "Same as the `Last-Event-ID` header, which takes precedence.",
        ),
        header(
            "Last-Event-ID",
            event_id_schema(),
            "The id of the last event received. The watch first reports the changes since that event.",
        ),
    ]
}

fn possible_locks_header() -> Parameter {
    header(
        "Mangrove-Possible-Locks",
        string(),
        "With `overwrite`, only the locks of Mangrove's command and libraries are left alone.",
    )
}

pub(crate) fn import_params() -> [Parameter; 5] {
    [
        query("bring_back", boolean(), "Also import values whose keys were deleted after the export."),
        query("restore", boolean(), "Reset each key to its exported state, even if it has newer values."),
        query("dry_run", boolean(), "Report the outcome without storing anything."),
        query("tokens", boolean(), "Also import the access tokens, which can make revoked ones valid again."),
        possible_locks_header(),
    ]
}

pub(crate) fn recovery_params() -> [Parameter; 4] {
    [
        query(
            "replicated_until",
            string().pattern(Some("^[0-9]{1,19}$")),
            "The timestamp up to which another member had received the writes, as the quarantine file stores it.",
        ),
        query(
            "bring_back",
            boolean(),
            "Also recreate a value that is gone, if the entry has updated its TTL.",
        ),
        query("dry_run", boolean(), "Report the outcome without storing anything."),
        possible_locks_header(),
    ]
}

pub(crate) fn any_object() -> ObjectBuilder {
    ObjectBuilder::new().schema_type(Type::Object)
}
