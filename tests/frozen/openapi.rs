//! Flattens `/openapi.json` into one line per guarantee that a client may depend on, for comparison with a
//! golden file. Descriptions, examples and schema names are not included.
//!
//! In these lines, `takes` introduces a parameter or request body, `needs` lists the required parameters or
//! fields, and `answers` introduces a response.

use std::collections::BTreeSet;

use serde_json::Value;

pub fn contract_lines(document: &Value) -> BTreeSet<String> {
    let mut collector = ContractCollector { document, lines: BTreeSet::new() };
    for (path, item) in fields(&document["paths"]) {
        for (method, operation) in fields(item) {
            collector.visit_operation(&format!("{} {path}", method.to_uppercase()), operation);
        }
    }
    collector.lines
}

struct ContractCollector<'a> {
    document: &'a Value,
    lines: BTreeSet<String>,
}

impl<'a> ContractCollector<'a> {
    fn push_line(&mut self, line: String) {
        self.lines.insert(line);
    }

    fn visit_operation(&mut self, location: &str, operation: &'a Value) {
        self.push_line(location.to_owned());
        // Generated clients derive their method names from the operation ID.
        self.push_line(format!("{location} is called {}", text(&operation["operationId"])));
        let parameters = items(&operation["parameters"]);
        for parameter in parameters.clone() {
            let name = format!("{location} takes {} {}", text(&parameter["in"]), text(&parameter["name"]));
            self.visit_request_schema(&parameter["schema"], &name);
        }
        let required = parameters.filter(|parameter| parameter["required"] == true);
        self.push_line(format!(
            "{location} needs {:?}",
            required.map(|parameter| text(&parameter["name"])).collect::<Vec<_>>()
        ));
        for (media_type, body) in fields(&operation["requestBody"]["content"]) {
            self.visit_request_schema(&body["schema"], &format!("{location} takes {media_type}"));
        }
        for (status, response) in fields(&operation["responses"]) {
            let location = format!("{location} answers {status}");
            self.push_line(location.clone());
            fields(&response["headers"])
                .for_each(|(name, _)| self.push_line(format!("{location} with {name}")));
            fields(&response["content"]).for_each(|(media_type, body)| {
                let is_problem = media_type == "application/problem+json";
                let location =
                    if is_problem { "a problem".to_owned() } else { format!("{location} {media_type}") };
                self.visit_response_schema(&body["schema"], &location);
            });
            // The description lists the problem types, one per line.
            let problems = text(&response["description"])
                .lines()
                .filter_map(|line| line.strip_prefix("- `")?.split_once('`'));
            problems.for_each(|(problem, _)| {
                self.push_line(format!("{location} urn:mangrove:problem:{problem}"))
            });
        }
    }

    /// Records a request schema. Every accepted type must remain accepted, and no required field may be
    /// added.
    fn visit_request_schema(&mut self, schema: &'a Value, location: &str) {
        let schemas = self.alternatives(schema);
        types(&schemas).iter().for_each(|type_name| self.push_line(format!("{location}: {type_name}")));
        for alternative in schemas {
            if alternative["properties"].is_object() {
                self.push_line(format!("{location} needs {}", alternative["required"]));
            }
            self.visit_children(alternative, location, Self::visit_request_schema);
        }
    }

    /// Records a response schema. No type may be added, and every required field must remain required.
    fn visit_response_schema(&mut self, schema: &'a Value, location: &str) {
        let schemas = self.alternatives(schema);
        self.push_line(format!("{location}: {}", types(&schemas).join(" or ")));
        for alternative in schemas {
            items(&alternative["required"])
                .for_each(|name| self.push_line(format!("{location}.{} is always there", text(name))));
            self.visit_children(alternative, location, Self::visit_response_schema);
        }
    }

    fn visit_children(&mut self, schema: &'a Value, location: &str, visit: fn(&mut Self, &'a Value, &str)) {
        items(&schema["enum"]).for_each(|variant| self.push_line(format!("{location}: {variant}")));
        fields(&schema["properties"])
            .for_each(|(name, inner)| visit(self, inner, &format!("{location}.{name}")));
        for (name, inner) in [("[]", &schema["items"]), (".*", &schema["additionalProperties"])] {
            if inner.is_object() {
                visit(self, inner, &format!("{location}{name}"));
            }
        }
    }

    /// Returns a schema and all of its alternatives, resolving `$ref`, `anyOf`, `oneOf` and `allOf`.
    fn alternatives(&self, schema: &'a Value) -> Vec<&'a Value> {
        if let Some(name) = schema["$ref"].as_str() {
            return self.alternatives(self.document.pointer(name.trim_start_matches('#')).unwrap());
        }
        let subschemas = ["anyOf", "oneOf", "allOf"].into_iter().flat_map(|keyword| items(&schema[keyword]));
        std::iter::once(schema).chain(subschemas.flat_map(|subschema| self.alternatives(subschema))).collect()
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

fn types<'a>(schemas: &[&'a Value]) -> Vec<&'a str> {
    let types_of =
        |schema: &&'a Value| schema["type"].as_str().into_iter().chain(items(&schema["type"]).map(text));
    schemas.iter().flat_map(types_of).collect::<BTreeSet<_>>().into_iter().collect()
}
