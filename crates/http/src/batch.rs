//! Many operations in one request, each with its own answer.

mod parse;

use std::sync::Arc;

use api::{Content, ResultView, ResultsView};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use model::Key;

use super::options;
use crate::access::{Access, Permission};
use crate::app::{App, json};
use crate::body::{BodyLimits, Upload};
use crate::budget::counted;
use crate::error::ServiceError;
use crate::layers::Admitted;
use crate::many::{BatchRequest, Got, Operation, Outcome, Outcomes};
use crate::options::{CONTEXT, COPIES, SIBLINGS, how_many, timeout};
use crate::problem::{Problem, ProblemKind, not_found, overloaded};
use crate::row::{NDJSON, content, is_ndjson};
use crate::service::{DeleteRequest, PutRequest, Service};
use crate::stream::add;
use crate::target::Query;
use crate::view::rfc3339;
use crate::{BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX};

/// In which form operations come, and answers go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Form {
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
    let forms = parse::forms(bytes, form)?;
    let mut asked = Vec::with_capacity(forms.len());
    let mut operations = Vec::with_capacity(forms.len());
    for (at, form) in forms.into_iter().enumerate() {
        let (one, operation) = parse::operation(form, at + 1)?;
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
pub(crate) struct Asked {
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

#[cfg(test)]
pub(crate) mod described {
    use crate::openapi::describe::*;
    use crate::{BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX};
    use api::operations::TAGS_MAX;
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
        let several = ArrayBuilder::new().items(tag()).min_items(Some(1)).max_items(Some(TAGS_MAX));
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
