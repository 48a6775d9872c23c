//! Reading a batch: all of it, before anything is done.

use api::operations::{AN_OBJECT, BatchForm, Object, Op, OperationForm, TOO_MANY, TagsForm, Text};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use model::text::MARK;
use model::{Conditions, Key};

use super::{Asked, Form, too_many};
use crate::fields::unmarked;
use crate::many::Operation;
use crate::options::{WriteOptions, parse_ttl};
use crate::problem::{Problem, ProblemKind, bad_ttl, sentence};
use crate::service::{DeleteRequest, PutRequest};
use crate::{BATCH_OPERATIONS_MAX, CONTENT_TYPE_BYTES_MAX};

const EXAMPLE: &str = "{\"op\": \"put\", \"key\": \"a\", \"text\": \"1\"}";

/// The operations as they stand in a body.
pub(super) fn forms(bytes: &Bytes, form: Form) -> Result<Vec<OperationForm>, Problem> {
    let bytes = unmarked(bytes)?;
    if form == Form::Json {
        let batch: Result<Object<BatchForm>, _> = serde_json::from_slice(bytes);
        return batch.map(|Object(batch)| batch.operations).map_err(|error| unreadable(&error, error.line()));
    }
    let mut operations = Vec::new();
    for (line, number) in bytes.split(|byte| *byte == b'\n').zip(1..) {
        // Of files that were put behind one another each may have one.
        let line = line.strip_prefix(MARK.as_bytes()).unwrap_or(line);
        if line.iter().all(u8::is_ascii_whitespace) {
            continue;
        }
        if operations.len() == BATCH_OPERATIONS_MAX {
            return Err(too_many());
        }
        let Object(operation) = serde_json::from_slice(line).map_err(|error| unreadable(&error, number))?;
        operations.push(operation);
    }
    Ok(operations)
}

/// What is wrong where.
fn unreadable(error: &serde_json::Error, line: usize) -> Problem {
    let text = error.to_string();
    if text.starts_with(TOO_MANY) {
        return too_many();
    }
    // The library's own place is that within what it was given, which may be one line.
    let what = text.rsplit_once(" at line ").map_or(text.as_str(), |(what, _)| what);
    let what: String = what.chars().take(256).collect();
    let kind = match what.starts_with("unknown field") {
        true => ProblemKind::UnknownField,
        false if error.is_data() && !what.ends_with(AN_OBJECT) => ProblemKind::BadField,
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
pub(super) fn operation(form: OperationForm, number: usize) -> Result<(Asked, Operation), Problem> {
    let wrong = |what: String| {
        let detail = format!("Operation {number}: {} Nothing was done.", sentence(&what));
        Problem::new(ProblemKind::BadField, detail)
    };
    let key = Key::from_percent(&form.key).map_err(|error| wrong(error.to_string()))?;
    let is_put = form.op == Op::Put;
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
        if given && form.op == Op::Get {
            return Err(wrong(format!("'{name}' goes with a put or a delete")));
        }
    }
    let as_text = match (form.op, &form.text) {
        (Op::Get, Some(Text::Wanted(wanted))) => *wanted,
        (Op::Put, Some(Text::Value(_))) | (_, None) => false,
        (Op::Get, _) => return Err(wrong("'text' of a get is true or false".to_owned())),
        (Op::Put, _) => return Err(wrong("'text' of a put is its value, a string".to_owned())),
        (Op::Delete, _) => return Err(wrong("'text' goes with a put or a get".to_owned())),
    };
    let is_word = form.value.as_deref().is_some_and(is_word);
    let mut asked = Asked { key: key.clone(), as_text, may_be_text: false };
    let operation = match form.op {
        Op::Get => Operation::Get(key),
        Op::Delete => {
            let options = options((form.if_match, form.if_none_match), &wrong)?;
            Operation::Delete(DeleteRequest { key, context: form.context, options })
        }
        Op::Put => {
            let put = put(form, key, number, &wrong)?;
            asked.may_be_text = is_word && std::str::from_utf8(&put.value).is_err();
            Operation::Put(put)
        }
    };
    Ok((asked, operation))
}

fn put(
    form: OperationForm,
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
        (None, Some(Text::Value(text))) => Bytes::from(text),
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
    (if_match, if_none_match): (Option<TagsForm>, Option<TagsForm>),
    wrong: &impl Fn(String) -> Problem,
) -> Result<WriteOptions, Problem> {
    let tags = |form: Option<TagsForm>, name: &str| {
        let tags = form.map(|form| form.tags().ok_or_else(|| wrong(not_tags(name))));
        tags.transpose()
    };
    let conditions = Conditions {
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
mod tests {
    use api::operations::TAGS_MAX;

    use super::*;

    fn refused(body: &str, form: Form) -> (ProblemKind, String) {
        let problem = super::super::read(&Bytes::copy_from_slice(body.as_bytes()), form).unwrap_err();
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
            serde_json::from_str::<Text>(&many).unwrap_err(),
            serde_json::from_str::<TagsForm>(&many).unwrap_err(),
            serde_json::from_str::<TagsForm>(&many.replace('0', "\"a\"")).unwrap_err(),
        ] {
            assert!(error.is_data() && error.column() <= 4 * TAGS_MAX + 8, "{error}");
        }
        assert!(matches!(serde_json::from_str("\"a\\n\""), Ok(Text::Value(text)) if text == "a\n"));
        assert!(matches!(serde_json::from_str("false"), Ok(Text::Wanted(false))));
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
