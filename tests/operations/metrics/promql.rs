//! Extracts the series selectors from a PromQL expression. Checking the syntax is left to promtool.

/// A metric name and the names of the labels that it is filtered by.
#[derive(Debug, PartialEq, Eq)]
pub struct Selector {
    pub name: String,
    pub labels: Vec<String>,
}

/// Keywords that are followed by a list of labels.
const LABEL_LIST_KEYWORDS: [&str; 6] = ["by", "without", "on", "ignoring", "group_left", "group_right"];
const KEYWORDS: [&str; 5] = ["and", "or", "unless", "bool", "offset"];

pub fn parse_selectors(expression: &str) -> Vec<Selector> {
    let mut selectors: Vec<Selector> = Vec::new();
    let mut rest = expression;
    while let Some(first) = rest.chars().next() {
        if first.is_ascii_alphabetic() || first == '_' {
            let word = leading_identifier(rest);
            rest = rest[word.len()..].trim_start();
            if LABEL_LIST_KEYWORDS.contains(&word) {
                rest = rest.strip_prefix('(').map_or(rest, |list| skip_past(list, ')'));
            } else if !rest.starts_with('(')
                && !["by", "without"].contains(&self::leading_identifier(rest))
                && !KEYWORDS.contains(&word)
            {
                selectors.push(Selector { name: word.to_owned(), labels: Vec::new() });
            }
        } else if first.is_ascii_digit() {
            rest = rest.trim_start_matches(|c: char| c.is_ascii_alphanumeric() || c == '.');
        } else if let Some(matchers) = rest.strip_prefix('{') {
            let (labels, after) = parse_labels(matchers);
            selectors.last_mut().expect("label matchers should follow a metric name").labels.extend(labels);
            rest = after;
        } else if let Some(range) = rest.strip_prefix('[') {
            rest = skip_past(range, ']');
        } else {
            rest = &rest[first.len_utf8()..];
        }
    }
    selectors
}

fn leading_identifier(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != ':');
    &text[..end.unwrap_or(text.len())]
}

fn skip_past(text: &str, end: char) -> &str {
    text.split_once(end).expect("the delimiter should be closed").1
}

/// Parses label matchers up to the closing brace. Returns the label names and the remaining input.
fn parse_labels(mut rest: &str) -> (Vec<String>, &str) {
    let mut names = Vec::new();
    loop {
        rest = rest.trim_start_matches([' ', ',']);
        if let Some(after) = rest.strip_prefix('}') {
            return (names, after);
        }
        names.push(leading_identifier(rest).to_owned());
        rest = skip_past(skip_past(rest, '"'), '"');
    }
}

#[test]
fn extracts_metric_names_and_labels() {
    let selector = |name: &str, labels: &[&str]| Selector {
        name: name.into(),
        labels: labels.iter().map(|label| (*label).to_owned()).collect(),
    };
    assert_eq!(
        parse_selectors(
            r#"histogram_quantile(0.99, sum by (job, le) (rate(a_bucket{call=~"get|put", job="x}"}[5m]))) > 1e3 and on (job) b == 0"#
        ),
        [selector("a_bucket", &["call", "job"]), selector("b", &[])]
    );
    assert_eq!(
        parse_selectors("predict_linear(c[6h], 3 * 86400) < 0 or absent(d{})"),
        [selector("c", &[]), selector("d", &[])]
    );
}
