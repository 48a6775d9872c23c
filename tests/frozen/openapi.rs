//! What `/openapi.json` says, as lines: one for each thing that a client may rest on. Texts, examples and names of schemas
//! are none.

use std::collections::BTreeSet;

use serde_json::Value;

/// All that the document promises.
pub fn lines(document: &Value) -> BTreeSet<String> {
    let mut promised = Promised { document, lines: BTreeSet::new() };
    for (path, item) in fields(&document["paths"]) {
        for (method, operation) in fields(item) {
            promised.operation(&format!("{} {path}", method.to_uppercase()), operation);
        }
    }
    promised.lines
}

struct Promised<'a> {
    document: &'a Value,
    lines: BTreeSet<String>,
}

impl<'a> Promised<'a> {
    fn says(&mut self, line: String) {
        self.lines.insert(line);
    }

    fn operation(&mut self, at: &str, operation: &'a Value) {
        self.says(at.to_owned());
        // Generated clients name their methods by it.
        self.says(format!("{at} is called {}", text(&operation["operationId"])));
        let parameters = items(&operation["parameters"]);
        for parameter in parameters.clone() {
            let name = format!("{at} takes {} {}", text(&parameter["in"]), text(&parameter["name"]));
            self.asked(&parameter["schema"], &name);
        }
        let needed = parameters.filter(|parameter| parameter["required"] == true);
        self.says(format!(
            "{at} needs {:?}",
            needed.map(|parameter| text(&parameter["name"])).collect::<Vec<_>>()
        ));
        for (kind, body) in fields(&operation["requestBody"]["content"]) {
            self.asked(&body["schema"], &format!("{at} takes {kind}"));
        }
        for (status, answer) in fields(&operation["responses"]) {
            let at = format!("{at} answers {status}");
            self.says(at.clone());
            fields(&answer["headers"]).for_each(|(name, _)| self.says(format!("{at} with {name}")));
            fields(&answer["content"]).for_each(|(kind, body)| {
                let is_problem = kind == "application/problem+json";
                let at = if is_problem { "a problem".to_owned() } else { format!("{at} {kind}") };
                self.answered(&body["schema"], &at);
            });
            // Kinds of problem stand in the description, a line each.
            let problems = text(&answer["description"])
                .lines()
                .filter_map(|line| line.strip_prefix("- `")?.split_once('`'));
            problems.for_each(|(problem, _)| self.says(format!("{at} urn:mangrove:problem:{problem}")));
        }
    }

    /// A value that clients send: each type is one that they may go on to send, and nothing more may be needed.
    fn asked(&mut self, schema: &'a Value, at: &str) {
        let shapes = self.shapes(schema);
        types(&shapes).iter().for_each(|kind| self.says(format!("{at}: {kind}")));
        for shape in shapes {
            if shape["properties"].is_object() {
                self.says(format!("{at} needs {}", shape["required"]));
            }
            self.within(shape, at, Self::asked);
        }
    }

    /// A value that clients are sent: nothing else may come, and what was always there must be.
    fn answered(&mut self, schema: &'a Value, at: &str) {
        let shapes = self.shapes(schema);
        self.says(format!("{at}: {}", types(&shapes).join(" or ")));
        for shape in shapes {
            items(&shape["required"])
                .for_each(|name| self.says(format!("{at}.{} is always there", text(name))));
            self.within(shape, at, Self::answered);
        }
    }

    fn within(&mut self, shape: &'a Value, at: &str, each: fn(&mut Self, &'a Value, &str)) {
        items(&shape["enum"]).for_each(|word| self.says(format!("{at}: {word}")));
        fields(&shape["properties"]).for_each(|(name, inner)| each(self, inner, &format!("{at}.{name}")));
        for (name, inner) in [("[]", &shape["items"]), (".*", &shape["additionalProperties"])] {
            if inner.is_object() {
                each(self, inner, &format!("{at}{name}"));
            }
        }
    }

    /// All that a value may look like.
    fn shapes(&self, schema: &'a Value) -> Vec<&'a Value> {
        if let Some(name) = schema["$ref"].as_str() {
            return self.shapes(self.document.pointer(name.trim_start_matches('#')).unwrap());
        }
        let others = ["anyOf", "oneOf", "allOf"].into_iter().flat_map(|any| items(&schema[any]));
        std::iter::once(schema).chain(others.flat_map(|other| self.shapes(other))).collect()
    }
}

fn fields(value: &Value) -> impl Iterator<Item = (&String, &Value)> {
    value.as_object().into_iter().flatten()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> + Clone {
    value.as_array().map(Vec::as_slice).unwrap_or_default().iter()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn types<'a>(shapes: &[&'a Value]) -> Vec<&'a str> {
    let of = |shape: &&'a Value| shape["type"].as_str().into_iter().chain(items(&shape["type"]).map(text));
    shapes.iter().flat_map(of).collect::<BTreeSet<_>>().into_iter().collect()
}
