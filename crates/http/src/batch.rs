//! Many operations in one request, each with its own answer.

use std::sync::Arc;

use api::operations::{
    BatchRepr, EXPECTED_OBJECT_MESSAGE, JsonObject, OperationKind, OperationRepr,
    TOO_MANY_OPERATIONS_MESSAGE, TagsRepr, TextField,
};
use api::{Content, ResultView, ResultsView};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use model::text::BOM;
use model::{Key, Preconditions};

use crate::access::{Access, Permission};
use crate::app::{App, json};
use crate::body::{BodyLimits, Upload, unmarked};
use crate::budget::counted;
use crate::layers::Admitted;
use crate::list::{NDJSON, add, content, is_ndjson};
use crate::options::{self, CONTEXT, COPIES, SIBLINGS, WriteOptions, how_many, parse_ttl, timeout};
use crate::problem::{Problem, ProblemKind, bad_ttl, not_found, overloaded, sentence};
use crate::service::{
    BatchRequest, DeleteRequest, Got, Operation, Outcome, Outcomes, PutRequest, Service, ServiceError,
};
use crate::target::Query;
use crate::view::rfc3339;
use crate::{BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX, CONTENT_TYPE_BYTES_MAX};

/// In which form operations come, and answers go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    /// One object around all.
    Json,
    /// One object a line.
    Lines,
}

/// Does the operations of a body, if all of them can be read.
pub(crate) async fn batch<S: Service>(
    State(app): State<Arc<App<S>>>,
    Admitted { access, .. }: Admitted,
    mut body: Upload,
    request: Request,
) -> Result<Response, Problem> {
    access.some_key()?;
    let mut query = Query::parse(request.uri().query(), &["w", "timeout"])?;
    let (w, timeout) = (how_many(&mut query, "w")?, timeout(&mut query)?);
    let trace = options::traced(request.headers());
    let form = form(request.headers())?;
    let limits = BodyLimits { bytes_max: BATCH_BYTES_MAX, ..app.body_limits };
    let (bytes, _share) = app.read_body(&mut body, &limits).await.map_err(too_large)?;
    let (asked, operations) = read(&bytes, form)?;
    drop(bytes);
    // All of it, before anything is done.
    operations.iter().try_for_each(|operation| allowed(&access, operation))?;
    let outcomes = app.service.batch(BatchRequest { operations, w, timeout, trace }).await?;
    written(&asked, outcomes, form, &access, |answer| counted(answer, body.caller, &app.answers))
}

fn allowed(access: &Access, operation: &Operation) -> Result<(), Problem> {
    match operation {
        Operation::Get(key) => access.key(Permission::Read, key),
        Operation::Put(PutRequest { key, .. }) | Operation::Delete(DeleteRequest { key, .. }) => {
            access.key(Permission::Write, key)
        }
    }
}

/// The operations, and what their answers need to know of them.
fn read(bytes: &Bytes, form: Form) -> Result<(Vec<Asked>, Vec<Operation>), Problem> {
    let forms = forms(bytes, form)?;
    let mut asked = Vec::with_capacity(forms.len());
    let mut operations = Vec::with_capacity(forms.len());
    for (at, form) in forms.into_iter().enumerate() {
        let (one, operation) = operation(form, at + 1)?;
        asked.push(one);
        operations.push(operation);
    }
    Ok((asked, operations))
}

/// A web page of another origin may send any body without being asked, but not with these types.
fn form(sent: &HeaderMap) -> Result<Form, Problem> {
    let sent = sent.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if is_ndjson(sent) {
        return Ok(Form::Lines);
    }
    let essence = sent.split(';').next().unwrap_or_default().trim();
    if essence.eq_ignore_ascii_case("application/json") {
        return Ok(Form::Json);
    }
    let detail = "A batch is JSON. Send {\"operations\": [...]} with Content-Type: application/json, or one operation a \
                  line with application/x-ndjson.";
    let taken = HeaderValue::from_static("application/json, application/x-ndjson");
    Err(Problem::new(ProblemKind::UnsupportedMediaType, detail).with(header::ACCEPT, taken))
}

/// The refusal of a long body in the words of a batch.
fn too_large(problem: Problem) -> Problem {
    if problem.kind != ProblemKind::ValueTooLarge {
        return problem;
    }
    too_much(&format!("{BATCH_BYTES_MAX} bytes"))
}

fn too_much(most: &str) -> Problem {
    let detail = format!("A batch has at most {most}. Nothing was done; send it in several parts.");
    Problem::new(ProblemKind::BodyTooLarge, detail)
}

fn too_many() -> Problem {
    too_much(&format!("{BATCH_OPERATIONS_MAX} operations"))
}

// What each operation of a batch came to, as JSON.

/// What an answer needs to know of its operation.
#[derive(Debug)]
struct Asked {
    pub key: Key,
    /// Whether a value is shown as text where it is.
    pub as_text: bool,
    /// Whether its value may have been meant otherwise than it was taken.
    pub may_be_text: bool,
}

/// What is said then.
const MAY_BE_TEXT: &str = "'value' is base64, and what it stands for here is no text. If it was meant as it is, write it again as 'text'.";

/// The answers in the order of the operations, as `access` may be told them. Where `counted` has no room for all that was read, that
/// is refused, and what was written is said all the same.
fn written(
    asked: &[Asked],
    outcomes: Outcomes,
    form: Form,
    access: &Access,
    counted: impl FnOnce(Response) -> Result<Response, Problem>,
) -> Result<Response, Problem> {
    if outcomes.len() != asked.len() {
        return Err(Problem::internal(format!("{} answers to {} operations", outcomes.len(), asked.len())));
    }
    let known = asked.iter().zip(outcomes).map(|(asked, outcome)| known(&asked.key, outcome, access));
    let mut known: Vec<Known> = known.collect();
    if let Ok(answer) = counted(text(asked, &known, form)?) {
        return Ok(answer);
    }
    for one in known.iter_mut().filter(|one| matches!(one, Known::Done(Outcome::Get(_)))) {
        *one = Known::Failed(overloaded());
    }
    text(asked, &known, form)
}

fn text(asked: &[Asked], known: &[Known], form: Form) -> Result<Response, Problem> {
    let results = asked.iter().zip(known).map(|(asked, known)| known.view(asked));
    if form == Form::Json {
        return json(&ResultsView { results: results.collect() });
    }
    let mut text = Vec::new();
    results.for_each(|result| add(&mut text, &result));
    let mut response = Response::new(Body::from(text));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(NDJSON));
    Ok(response)
}

/// What came of an operation, or why nothing did.
enum Known {
    Done(Outcome),
    /// Nothing is there; perhaps with the context token of what was.
    Absent(Problem, Got),
    Failed(Problem),
}

fn known(key: &Key, outcome: Result<Outcome, ServiceError>, access: &Access) -> Known {
    match outcome {
        Ok(Outcome::Get(got)) if got.winner.is_none() => {
            Known::Absent(not_found(key, "Nothing is stored under"), got)
        }
        Ok(outcome) => Known::Done(outcome),
        Err(error) => {
            let problem = Problem::from(error);
            if let Some(why) = &problem.logged {
                tracing::warn!(%key, why, "an operation of a batch failed");
            }
            Known::Failed(access.told(problem))
        }
    }
}

impl Known {
    fn view(&self, asked: &Asked) -> ResultView {
        let of = |status: StatusCode| ResultView {
            key: asked.key.clone(),
            status: status.as_u16(),
            content: Content::default(),
            content_type: None,
            etag: None,
            siblings: None,
            context: None,
            expires: None,
            copies: None,
            problem: None,
            hint: None,
        };
        match self {
            // What a request of its own would have had in its headers.
            Known::Failed(problem) => ResultView {
                etag: problem.header(&header::ETAG).map(|tag| tag.trim_matches('"').to_owned()),
                siblings: problem.header(&SIBLINGS).and_then(|count| count.parse().ok()),
                context: problem.header(&CONTEXT).map(str::to_owned),
                copies: problem.header(&COPIES).and_then(|count| count.parse().ok()),
                problem: Some(problem.document()),
                ..of(problem.kind.status())
            },
            Known::Absent(problem, got) => ResultView {
                siblings: Some(0),
                context: got.context.clone(),
                problem: Some(problem.document()),
                ..of(problem.kind.status())
            },
            Known::Done(Outcome::Put(written)) => ResultView {
                etag: Some(written.etag.clone()),
                siblings: Some(written.siblings),
                context: written.context.clone(),
                expires: written.expires_ms.and_then(rfc3339),
                hint: asked.may_be_text.then(|| MAY_BE_TEXT.to_owned()),
                ..of(if written.created { StatusCode::CREATED } else { StatusCode::NO_CONTENT })
            },
            Known::Done(Outcome::Delete(deleted)) => ResultView {
                siblings: Some(deleted.siblings),
                context: deleted.context.clone(),
                ..of(StatusCode::NO_CONTENT)
            },
            Known::Done(Outcome::Get(got)) => {
                let winner = got.winner.as_ref();
                ResultView {
                    content: content(winner.map(|version| &version.value), asked.as_text),
                    content_type: winner.and_then(|version| version.content_type.clone()),
                    etag: winner.map(|version| version.etag.clone()),
                    siblings: Some(got.siblings),
                    context: got.context.clone(),
                    expires: winner.and_then(|version| version.expires_ms).and_then(rfc3339),
                    ..of(StatusCode::OK)
                }
            }
        }
    }
}

// Reading a batch: all of it, before anything is done.

const EXAMPLE: &str = "{\"op\": \"put\", \"key\": \"a\", \"text\": \"1\"}";

/// The operations as they stand in a body.
fn forms(bytes: &Bytes, form: Form) -> Result<Vec<OperationRepr>, Problem> {
    let bytes = unmarked(bytes)?;
    if form == Form::Json {
        let batch: Result<JsonObject<BatchRepr>, _> = serde_json::from_slice(bytes);
        return batch
            .map(|JsonObject(batch)| batch.operations)
            .map_err(|error| unreadable(&error, error.line()));
    }
    let mut operations = Vec::new();
    for (line, number) in bytes.split(|byte| *byte == b'\n').zip(1..) {
        // Of files that were put behind one another each may have one.
        let line = line.strip_prefix(BOM.as_bytes()).unwrap_or(line);
        if line.iter().all(u8::is_ascii_whitespace) {
            continue;
        }
        if operations.len() == BATCH_OPERATIONS_MAX {
            return Err(too_many());
        }
        let JsonObject(operation) =
            serde_json::from_slice(line).map_err(|error| unreadable(&error, number))?;
        operations.push(operation);
    }
    Ok(operations)
}

/// What is wrong where.
fn unreadable(error: &serde_json::Error, line: usize) -> Problem {
    let text = error.to_string();
    if text.starts_with(TOO_MANY_OPERATIONS_MESSAGE) {
        return too_many();
    }
    // The library's own place is that within what it was given, which may be one line.
    let what = text.rsplit_once(" at line ").map_or(text.as_str(), |(what, _)| what);
    let what: String = what.chars().take(256).collect();
    let kind = match what.starts_with("unknown field") {
        true => ProblemKind::UnknownField,
        false if error.is_data() && !what.ends_with(EXPECTED_OBJECT_MESSAGE) => ProblemKind::BadField,
        false => ProblemKind::BadJson,
    };
    let detail = format!(
        "Line {line}, column {}: {} Nothing was done. An operation looks like {EXAMPLE}.",
        error.column(),
        sentence(&what)
    );
    Problem::new(kind, detail)
}

/// The operation, the `number`th of its batch.
fn operation(form: OperationRepr, number: usize) -> Result<(Asked, Operation), Problem> {
    let wrong = |what: String| {
        let detail = format!("Operation {number}: {} Nothing was done.", sentence(&what));
        Problem::new(ProblemKind::BadField, detail)
    };
    let key = Key::from_percent(&form.key).map_err(|error| wrong(error.to_string()))?;
    let is_put = form.op == OperationKind::Put;
    for (given, name) in [
        (form.value.is_some(), "value"),
        (form.content_type.is_some(), "content_type"),
        (form.ttl.is_some(), "ttl"),
        (form.add.is_some(), "add"),
    ] {
        if given && !is_put {
            return Err(wrong(format!("'{name}' goes with a put")));
        }
    }
    for (given, name) in [
        (form.context.is_some(), "context"),
        (form.if_match.is_some(), "if_match"),
        (form.if_none_match.is_some(), "if_none_match"),
    ] {
        if given && form.op == OperationKind::Get {
            return Err(wrong(format!("'{name}' goes with a put or a delete")));
        }
    }
    let as_text = match (form.op, &form.text) {
        (OperationKind::Get, Some(TextField::Requested(wanted))) => *wanted,
        (OperationKind::Put, Some(TextField::Value(_))) | (_, None) => false,
        (OperationKind::Get, _) => return Err(wrong("'text' of a get is true or false".to_owned())),
        (OperationKind::Put, _) => return Err(wrong("'text' of a put is its value, a string".to_owned())),
        (OperationKind::Delete, _) => return Err(wrong("'text' goes with a put or a get".to_owned())),
    };
    let is_word = form.value.as_deref().is_some_and(is_word);
    let mut asked = Asked { key: key.clone(), as_text, may_be_text: false };
    let operation = match form.op {
        OperationKind::Get => Operation::Get(key),
        OperationKind::Delete => {
            let options = options((form.if_match, form.if_none_match), &wrong)?;
            Operation::Delete(DeleteRequest { key, context: form.context, options })
        }
        OperationKind::Put => {
            let put = put(form, key, number, &wrong)?;
            asked.may_be_text = is_word && std::str::from_utf8(&put.value).is_err();
            Operation::Put(put)
        }
    };
    Ok((asked, operation))
}

fn put(
    form: OperationRepr,
    key: Key,
    number: usize,
    wrong: &impl Fn(String) -> Problem,
) -> Result<PutRequest, Problem> {
    let options = options((form.if_match, form.if_none_match), wrong)?;
    let value = match (form.value, form.text) {
        (Some(value), None) => {
            let decoded = STANDARD.decode(value).map(Bytes::from);
            decoded.map_err(|error| wrong(format!("'value' is no base64 ({error}); 'text' takes text")))?
        }
        (None, Some(TextField::Value(text))) => Bytes::from(text),
        _ => return Err(wrong("a put has either 'value', in base64, or 'text'".to_owned())),
    };
    let content_type = form.content_type.filter(|text| !text.is_empty());
    let is_odd = |text: &String| {
        text.len() > CONTENT_TYPE_BYTES_MAX || !text.bytes().all(|byte| (b' '..=b'~').contains(&byte))
    };
    if content_type.as_ref().is_some_and(is_odd) {
        return Err(wrong(format!(
            "'content_type' is printable ASCII of at most {CONTENT_TYPE_BYTES_MAX} bytes"
        )));
    }
    let ttl = form.ttl.as_deref().map(parse_ttl).transpose();
    let ttl = ttl.map_err(|error| bad_ttl(&format!("operation {number}: {error}")))?;
    let add = form.add.unwrap_or(false);
    if add && form.context.is_some() {
        return Err(wrong(
            "'add' replaces nothing, and a context token says what to replace; send one".to_owned(),
        ));
    }
    Ok(PutRequest { key, value, content_type, context: form.context, add, ttl, options })
}

/// Whether people write so. Base64 of a few bytes may look like that, too: it is taken for what it says it is.
fn is_word(value: &str) -> bool {
    value.bytes().skip(1).all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
}

/// The conditions of one write.
fn options(
    (if_match, if_none_match): (Option<TagsRepr>, Option<TagsRepr>),
    wrong: &impl Fn(String) -> Problem,
) -> Result<WriteOptions, Problem> {
    let tags = |form: Option<TagsRepr>, name: &str| {
        let tags = form.map(|form| form.into_tags().ok_or_else(|| wrong(not_tags(name))));
        tags.transpose()
    };
    let conditions = Preconditions {
        if_match: tags(if_match, "if_match")?,
        if_none_match: tags(if_none_match, "if_none_match")?,
    };
    Ok(WriteOptions { conditions, ..WriteOptions::default() })
}

fn not_tags(name: &str) -> String {
    format!(
        "'{name}' is \"*\", an entity tag without quotes, as 'etag' has it in answers, or an array of them"
    )
}

#[cfg(test)]
pub(crate) mod described {
    use crate::openapi::describe::*;
    use crate::{BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX};
    use api::operations::CONDITION_ETAGS_MAX;
    use api::{ResultView, ResultsView};
    use utoipa::openapi::schema::{
        AnyOfBuilder, ArrayBuilder, ObjectBuilder, OneOfBuilder, SchemaType, Type,
    };
    use utoipa::openapi::{KnownFormat, SchemaFormat};

    pub(crate) fn operations() -> Vec<At> {
        vec![At("/v1/batch", Post, batch())]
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
            .tag(tag::MANY)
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

    /// The fields of an operation that not every one has. Null is the same as none.
    const OPTIONAL: [&str; 8] =
        ["value", "text", "content_type", "ttl", "add", "context", "if_match", "if_none_match"];

    fn operation() -> OneOfBuilder {
        let one = |op: &str| {
            let name = take::string().enum_values(Some([op]));
            let one =
                object().property("op", name).required("op").property("key", take::key()).required("key");
            OPTIONAL
                .iter()
                .fold(one, |one, name| one.property(*name, ObjectBuilder::new().schema_type(Type::Null)))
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
        let several =
            ArrayBuilder::new().items(tag()).min_items(Some(1)).max_items(Some(CONDITION_ETAGS_MAX));
        let any = take::string().enum_values(Some(["*"]));
        AnyOfBuilder::new()
            .item(any)
            .item(tag())
            .item(several)
            .item(ObjectBuilder::new().schema_type(Type::Null))
    }

    fn context() -> ObjectBuilder {
        or_null(take::string().format(Some(SchemaFormat::Custom("context-token".to_owned()))), Type::String)
    }

    fn or_null(schema: ObjectBuilder, or: Type) -> ObjectBuilder {
        schema.schema_type(SchemaType::from_iter([or, Type::Null]))
    }
}

#[cfg(test)]
mod tests {
    use api::operations::CONDITION_ETAGS_MAX;

    use super::*;

    fn refused(body: &str, form: Form) -> (ProblemKind, String) {
        let problem = read(&Bytes::copy_from_slice(body.as_bytes()), form).unwrap_err();
        (problem.kind, problem.detail.into_owned())
    }

    /// A sentence may begin with it.
    fn contains(detail: &str, says: &str) -> bool {
        detail.to_lowercase().contains(&says.to_lowercase())
    }

    #[test]
    fn what_cannot_be_read_is_named_with_its_place() {
        use ProblemKind::{BadField, BadJson, BadTtl, UnknownField};
        for (operation, kind, says) in [
            ("{", BadJson, "Line 1, column"),
            ("", BadJson, "Line 1, column"),
            ("{\"op\":\"put\"}", BadField, "missing field `key`"),
            ("{\"op\":\"patch\",\"key\":\"a\"}", BadField, "unknown variant `patch`"),
            ("{\"op\":\"get\",\"key\":\"a\",\"kei\":1}", UnknownField, "unknown field `kei`"),
            ("{\"op\":\"get\",\"key\":\"a\",\"key\":\"b\"}", BadField, "duplicate field `key`"),
            ("{\"op\":\"get\",\"key\":\"\"}", BadField, "Operation 1: A key has at least 1 byte"),
            ("{\"op\":\"get\",\"key\":\"100%\"}", BadField, "%25"),
            ("{\"op\":\"get\",\"key\":\"a\",\"value\":\"\"}", BadField, "'value' goes with a put"),
            ("{\"op\":\"get\",\"key\":\"a\",\"text\":\"x\"}", BadField, "true or false"),
            ("{\"op\":\"delete\",\"key\":\"a\",\"text\":true}", BadField, "'text' goes with"),
            ("{\"op\":\"put\",\"key\":\"a\"}", BadField, "either 'value'"),
            ("{\"op\":\"put\",\"key\":\"a\",\"value\":\"\",\"text\":\"\"}", BadField, "either 'value'"),
            ("{\"op\":\"put\",\"key\":\"a\",\"value\":\"a b\"}", BadField, "no base64"),
            ("{\"op\":\"get\",\"key\":\"a\",\"if_match\":\"*\"}", BadField, "'if_match' goes with a put or"),
            ("{\"op\":\"delete\",\"key\":\"a\",\"if_match\":[]}", BadField, "'if_match' is \"*\""),
            ("{\"op\":\"delete\",\"key\":\"a\",\"if_none_match\":[\"*\"]}", BadField, "'if_none_match' is"),
            ("{\"op\":\"delete\",\"key\":\"a\",\"if_match\":\"\\\"a\\\"\"}", BadField, "without quotes"),
            ("{\"op\":\"delete\",\"key\":\"a\",\"if_match\":7}", BadField, "an entity tag, or an array"),
            ("{\"op\":\"put\",\"key\":\"a\",\"text\":\"\",\"ttl\":\"30\"}", BadTtl, "Operation 1"),
            ("{\"op\":\"put\",\"key\":\"a\",\"text\":\"\",\"content_type\":\"a\\n\"}", BadField, "printable"),
            (
                "{\"op\":\"put\",\"key\":\"a\",\"text\":\"\",\"add\":true,\"context\":\"t\"}",
                BadField,
                "send one",
            ),
        ] {
            let (found, detail) = refused(&format!("{{\"operations\":[{operation}]"), Form::Json);
            let whole = format!("{{\"operations\":[{operation}]}}");
            assert!(found == BadJson || found == kind, "an array that is not closed: {detail}");
            if !operation.is_empty() {
                let (found, detail) = refused(&whole, Form::Json);
                assert!(found == kind && contains(&detail, says), "{whole}: {found:?} {detail}");
                let (found, detail) = refused(&format!("\n\n{operation}"), Form::Lines);
                let says = says.replace("Line 1", "Line 3");
                assert!(found == kind && contains(&detail, &says), "{operation}: {found:?} {detail}");
            }
        }
        for body in
            ["[".repeat(1_000_000), "7".into(), "[\"get\",\"a\",null,null,null,null,null,null]".into()]
        {
            assert_eq!(refused(&body, Form::Lines).0, BadJson);
            assert_eq!(refused(&body, Form::Json).0, BadJson);
            assert_eq!(refused(&format!("{{\"operations\":[{body}]}}"), Form::Json).0, BadJson);
        }
        assert_eq!(refused("{\"operations\":[],\"x\":1}", Form::Json).0, UnknownField);
    }

    #[test]
    fn what_is_of_neither_kind_is_refused_where_it_begins() {
        let many = format!("[{}0]", "0,".repeat(10_000));
        for error in [
            serde_json::from_str::<TextField>(&many).unwrap_err(),
            serde_json::from_str::<TagsRepr>(&many).unwrap_err(),
            serde_json::from_str::<TagsRepr>(&many.replace('0', "\"a\"")).unwrap_err(),
        ] {
            assert!(error.is_data() && error.column() <= 4 * CONDITION_ETAGS_MAX + 8, "{error}");
        }
        assert!(matches!(serde_json::from_str("\"a\\n\""), Ok(TextField::Value(text)) if text == "a\n"));
        assert!(matches!(serde_json::from_str("false"), Ok(TextField::Requested(false))));
    }

    #[test]
    fn a_batch_is_read_as_editors_save_it() {
        let (one, mark) = ("{\"op\":\"get\",\"key\":\"a\"}", "\u{feff}");
        let array = format!("{mark}{{\"operations\":[\r\n{one},\r\n{one}]}}\r\n\r\n");
        let lines = format!("{mark}{one}\r\n{mark}{one}\r\n\r\n  ");
        for (text, form) in [(array, Form::Json), (lines, Form::Lines)] {
            assert_eq!(forms(&text.clone().into(), form).unwrap().len(), 2, "{text:?}");
            let utf16: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let problem = forms(&utf16.into(), form).unwrap_err();
            assert!(
                problem.kind == ProblemKind::BadJson && problem.detail.contains("UTF-16"),
                "{}",
                problem.detail
            );
        }
    }

    #[test]
    fn no_more_operations_are_read_than_are_taken() {
        let one = "{\"op\":\"get\",\"key\":\"a\"}";
        for (count, taken) in [(BATCH_OPERATIONS_MAX, true), (BATCH_OPERATIONS_MAX + 1, false)] {
            let all = vec![one; count];
            let array = Bytes::from(format!("{{\"operations\":[{}]}}", all.join(",")));
            for (body, form) in [(array, Form::Json), (all.join("\n").into(), Form::Lines)] {
                let kind = forms(&body, form).map(|forms| forms.len()).map_err(|problem| problem.kind);
                assert_eq!(kind, if taken { Ok(count) } else { Err(ProblemKind::BodyTooLarge) });
            }
        }
    }
}
