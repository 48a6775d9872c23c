//! Many keys at once: listings, deletes of a range, batches, watches, exports.

use api::Imported;
use axum::http::StatusCode;
use utoipa::openapi::schema::{AnyOfBuilder, ArrayBuilder, ObjectBuilder, OneOfBuilder, SchemaType, Type};
use utoipa::openapi::{HttpMethod, KnownFormat, SchemaFormat};

use super::describe::{At, Described, Shape, bytes, json, json_like, lines, text};
use super::keys::COMMON;
use super::parameters as take;
use crate::problem::ProblemKind::{self, *};
use crate::stream::End;
use crate::transfer::EXPORT_TYPE;
use crate::{BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX, IMPORT_BYTES_MAX};
use api::operations::TAGS_MAX;
use api::{DeletedView, ListView, ResultView, ResultsView, RowView};

/// Under which heading these stand.
pub(super) const TAG: &str = "many keys";
const BODY: &[ProblemKind] =
    &[BadBody, BodyTooLarge, UnsupportedMediaType, RequestTimeout, Stopped, DiskNearlyFull];

pub(super) fn operations() -> Vec<At> {
    vec![
        At("/v1/kv", HttpMethod::Get, list()),
        At("/v1/kv", HttpMethod::Delete, delete()),
        At("/v1/batch", HttpMethod::Post, batch()),
        At("/v1/watch", HttpMethod::Get, watch()),
        At("/v1/export", HttpMethod::Get, export()),
        At("/v1/import", HttpMethod::Post, import()),
    ]
}

fn list() -> Described {
    let about = "Live keys in key order, by bytes. A page of JSON says in `next` where to go on; with `Accept: \
                 application/x-ndjson` any number comes as lines, of which the last says whether all came. With `?key=` this is \
                 a GET of that key.";
    Described::new("list", "List keys", about)
        .tag(TAG)
        .takes(take::range())
        .takes(take::of_a_listing())
        .answers(
            StatusCode::OK,
            "A page, a count, or lines.",
            &[],
            [json::<ListView>(), lines::<RowView, End>()],
        )
        .refuses(&[COMMON, &[BadLimit]])
}

fn delete() -> Described {
    let about = "Each key as a DELETE without a context token would. Where `next` is not null there is more to delete: ask again \
                 with it as `start`. With `?key=` this is a DELETE of that key.";
    Described::new("deleteRange", "Delete the keys of a range", about)
        .tag(TAG)
        .takes(take::range())
        .takes(take::of_a_range_delete())
        .shows::<DeletedView>("How many were deleted, or would be.")
        .refuses(&[COMMON, &[BadLimit, BadHeader, KeyMissing, Stopped]])
}

fn batch() -> Described {
    let about = "Puts, gets and deletes in their order, each with the status that a request of its own would have had, and one \
                 wait for the disk for all. It is no transaction: what fails keeps nothing else back.";
    let what = format!(
        "Up to {BATCH_OPERATIONS_MAX} operations and {BATCH_BYTES_MAX} bytes, in one object or one a line."
    );
    let operations = ArrayBuilder::new().items(operation()).max_items(Some(BATCH_OPERATIONS_MAX));
    let object = object().property("operations", operations).required("operations");
    Described::new("batch", "Do many operations in one request", about)
        .tag(TAG)
        .takes(take::write_options())
        .reads(&what, [json_like(object), as_lines()])
        .answers(
            StatusCode::OK,
            "An answer to each.",
            &[],
            [json::<ResultsView>(), lines::<ResultView, ResultView>()],
        )
        .refuses(&[
            COMMON,
            BODY,
            &[BadJson, UnknownField, BadField, BadTtl, AnswerTooLarge, NotSoManyMembers, TooFewMembers],
        ])
}

/// Lines of JSON have no schema of their own.
fn as_lines() -> Shape {
    text("application/x-ndjson")
}

/// An object that has the fields named and no others.
pub(super) fn object() -> ObjectBuilder {
    ObjectBuilder::new()
        .additional_properties(Some(utoipa::openapi::schema::AdditionalProperties::FreeForm(false)))
}

/// The fields of an operation that not every one has. Null is the same as none.
const FIELDS: [&str; 8] =
    ["value", "text", "content_type", "ttl", "add", "context", "if_match", "if_none_match"];

fn operation() -> OneOfBuilder {
    let one = |op: &str| {
        let name = take::string().enum_values(Some([op]));
        let one = object().property("op", name).required("op").property("key", take::key()).required("key");
        FIELDS.iter().fold(one, |one, name| one.property(*name, ObjectBuilder::new().schema_type(Type::Null)))
    };
    let put = |field: &str, value: ObjectBuilder| {
        one("put")
            .property(field, value)
            .required(field)
            .property("content_type", or_null(take::content_type(), Type::String))
            .property("ttl", or_null(take::duration(), Type::String))
            .property("add", or_null(take::boolean(), Type::Boolean))
            .property("context", context())
            .property("if_match", tags())
            .property("if_none_match", tags())
    };
    let delete = one("delete")
        .property("context", context())
        .property("if_match", tags())
        .property("if_none_match", tags());
    let base64 = take::string().format(Some(SchemaFormat::KnownFormat(KnownFormat::Byte)));
    OneOfBuilder::new()
        .item(put("value", base64).title(Some("put")))
        .item(put("text", take::string()).title(Some("put a text")))
        .item(one("get").property("text", or_null(take::boolean(), Type::Boolean)).title(Some("get")))
        .item(delete.title(Some("delete")))
}

/// Entity tags as answers have them, without quotes; `*` is any.
fn tags() -> AnyOfBuilder {
    let tag = || take::string().pattern(Some("^[^\\u0000-\\u0020\"*\\u007f]+$"));
    let several = ArrayBuilder::new().items(tag()).min_items(Some(1)).max_items(Some(TAGS_MAX));
    let any = take::string().enum_values(Some(["*"]));
    AnyOfBuilder::new().item(any).item(tag()).item(several).item(ObjectBuilder::new().schema_type(Type::Null))
}

fn context() -> ObjectBuilder {
    or_null(take::string().format(Some(SchemaFormat::Custom("context-token".to_owned()))), Type::String)
}

fn or_null(schema: ObjectBuilder, or: Type) -> ObjectBuilder {
    schema.schema_type(SchemaType::from_iter([or, Type::Null]))
}

/// Each event of a stream.
fn events() -> Shape {
    let names = take::string().enum_values(Some(["put", "delete", "reset", "cut"]));
    let event =
        object().property("event", names).property("id", take::string()).property("data", take::string());
    Shape::new("text/event-stream", event)
}

fn watch() -> Described {
    let about = "Server-sent events: `put` and `delete` with the key and what is there now, `reset` where changes may be missing \
                 (list again), `cut` where the node ends the watch, with the reason. Changes come whatever road they took: a \
                 client's write, another member, a repair.";
    Described::new("watch", "Follow what changes", about)
        .tag(TAG)
        .takes([take::prefix()])
        .takes(take::of_a_watch())
        .answers(StatusCode::OK, "Events, as they happen.", &[], [events()])
        .refuses(&[COMMON, &[BadHeader]])
}

fn export() -> Described {
    let about = "Every entry with its siblings and its causal history, checksummed. `mangrove export` writes it to a file.";
    Described::new("export", "Export entries", about)
        .tag(TAG)
        .takes([take::prefix()])
        .answers(StatusCode::OK, "The entries.", &[], [bytes(EXPORT_TYPE)])
        .refuses(&[COMMON])
}

fn import() -> Described {
    let about = "Nothing is replaced, and what was deleted since stays deleted, unless that is asked for. Importing twice changes nothing.";
    let what = format!("An export, or a part of one, of {IMPORT_BYTES_MAX} bytes at most.");
    Described::new("import", "Take back what an export has", about)
        .tag(TAG)
        .takes(take::of_an_import())
        .reads(&what, [bytes(EXPORT_TYPE)])
        .shows::<Imported>("What became of each value.")
        .refuses(&[COMMON, BODY, &[BadExport, Timeout]])
}
