//! Deserializes YAML by converting it to a JSON value in which every scalar is a string.

use saphyr_parser::{Event, Parser};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

/// Parses the first YAML document in `text`.
#[track_caller]
pub fn parse<T: DeserializeOwned>(text: &str) -> T {
    let mut events = Parser::new_from_str(text).map(|event| event.unwrap().0);
    assert!(events.any(|event| matches!(event, Event::DocumentStart(_))), "no document");
    let first = events.next().unwrap();
    serde_json::from_value(parse_value(first, &mut events)).unwrap()
}

fn parse_value<'a>(first: Event<'a>, rest: &mut impl Iterator<Item = Event<'a>>) -> Value {
    match first {
        Event::Scalar(text, ..) => Value::String(text.into_owned()),
        Event::SequenceStart(..) => {
            let mut items = Vec::new();
            loop {
                match rest.next().unwrap() {
                    Event::SequenceEnd => return Value::Array(items),
                    item => items.push(parse_value(item, rest)),
                }
            }
        }
        Event::MappingStart(..) => {
            let mut fields = Map::new();
            loop {
                match rest.next().unwrap() {
                    Event::MappingEnd => return Value::Object(fields),
                    key => {
                        let key = parse_value(key, rest).as_str().unwrap().to_owned();
                        let next = rest.next().unwrap();
                        let previous = fields.insert(key.clone(), parse_value(next, rest));
                        assert!(previous.is_none(), "duplicate key {key}");
                    }
                }
            }
        }
        other => panic!("unsupported YAML event {other:?}"),
    }
}

#[test]
fn parses_nested_document() {
    let parsed: Value = parse("a: [1, \"b\"]\nc:\n  - d: |\n      e\n      f\n");
    assert_eq!(parsed, serde_json::json!({"a": ["1", "b"], "c": [{"d": "e\nf\n"}]}));
}
