//! Masks output values that differ between runs, such as IDs, hashes, timestamps, context tokens and
//! measurements.

/// A number followed by a time or size unit is treated as a measurement and masked.
const TIME_UNITS: &[&str] = &["ms", "s", "min", "h"];
const SIZE_UNITS: &[&str] = &["B", "KiB", "MiB", "GiB"];

/// Replaces each variable value with a placeholder for its kind. Also collapses the spaces between words,
/// because column padding depends on those values.
pub fn normalize(text: &str) -> String {
    let normalize_line = |line: &str| {
        let words: Vec<&str> = line.split_whitespace().collect();
        let indent = &line[..line.len() - line.trim_start().len()];
        let quantity_at = |index: usize| {
            words.get(index).and_then(|number| normalize_quantity(number, words.get(index + 1)?))
        };
        let mut normalized = Vec::new();
        let mut index = 0;
        while index < words.len() {
            let quantity = quantity_at(index);
            index += 1 + usize::from(quantity.is_some());
            normalized.push(quantity.unwrap_or_else(|| normalize_word(words[index - 1])));
        }
        format!("{indent}{}\n", normalized.join(" "))
    };
    text.lines().map(normalize_line).collect()
}

/// Masks a number and its unit, keeping the surrounding punctuation. Returns `None` if they are not a
/// measurement.
fn normalize_quantity(number: &str, unit: &str) -> Option<String> {
    let trimmed = number.trim_start_matches('(');
    let is_number = trimmed.starts_with(|c: char| c.is_ascii_digit()) && trimmed.parse::<f64>().is_ok();
    let name = unit.trim_end_matches([',', ')', ';', '.']);
    let kind =
        [("time", TIME_UNITS), ("size", SIZE_UNITS)].into_iter().find(|(_, units)| units.contains(&name))?.0;
    let (before, after) = (&number[..number.len() - trimmed.len()], &unit[name.len()..]);
    is_number.then(|| format!("{before}<{kind}>{after}"))
}

/// Masks the variable values in a word. A word of compact JSON can contain several.
fn normalize_word(word: &str) -> String {
    let is_part = |c: char| c.is_ascii_alphanumeric() || "_-:.@".contains(c);
    let mut normalized = String::with_capacity(word.len());
    let mut rest = word;
    while let Some(start) = rest.find(is_part) {
        let (before, tail) = rest.split_at(start);
        let (part, after) = tail.split_at(tail.find(|c| !is_part(c)).unwrap_or(tail.len()));
        let trimmed = part.trim_matches(['.', ':']);
        normalized.push_str(before);
        match classify(trimmed) {
            Some(kind) => normalized.push_str(&part.replace(trimmed, &format!("<{kind}>"))),
            None => normalized.push_str(part),
        }
        rest = after;
    }
    normalized + rest
}

fn classify(word: &str) -> Option<String> {
    let is_digits = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_hash =
        |text: &str| text.len() >= 12 && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    if is_hash(word) {
        return Some(format!("{} digits", word.len()));
    }
    if word.split_once('@').is_some_and(|(time, writer)| is_digits(&time.replace('.', "")) && is_hash(writer))
    {
        return Some("dot".to_owned());
    }
    if word
        .split_once('-')
        .is_some_and(|(incarnation, number)| is_hash(incarnation) && (is_digits(number) || is_hash(number)))
    {
        return Some("event or session".to_owned());
    }
    let is_timestamp =
        word.len() >= 20 && word.ends_with('Z') && word.as_bytes()[4] == b'-' && word.as_bytes()[10] == b'T';
    if is_timestamp {
        return Some("time".to_owned());
    }
    let is_context_token =
        word.len() >= 50 && word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    is_context_token.then(|| "token".to_owned())
}

#[test]
fn normalization_masks_only_variable_values() {
    let is_equivalent = |page: &str, actual: &str| normalize(page) == normalize(actual);
    assert!(is_equivalent(
        "etag: \"6ace718f97a594a012bfcaa62de5a505\"",
        "etag: \"c7741d887607459670311f7eb22dd162\""
    ));
    assert!(is_equivalent("1795354621783.0@40f1ddafd223542c", "1795354621790.12@d30021c3cb531096"));
    assert!(is_equivalent("id: 41cbb9aaea4ea24c-5", "id: 51cbb9aaea4ea24c-117"));
    assert!(is_equivalent("\"since_ms\":1795367558184,", "\"since_ms\":1797619302032,"));
    assert!(is_equivalent("until 2026-11-22T17:12:35Z;", "until 2027-01-02T07:00:01Z;"));
    assert!(is_equivalent(&format!("{}Qw-", "A_".repeat(40)), &"bX".repeat(35)));
    assert!(!is_equivalent(
        "etag: \"6ace718f97a594a012bfcaa62de5a505\"",
        "etag: \"c7741d887607459670311f7eb22dd16\""
    ));
    assert!(
        is_equivalent("4.5 MiB, in  0.1 s\n  a\tb", "512 B, in 20 ms\n  a b")
            && is_equivalent("(1 s ago)", "(12 ms ago)")
    );
    assert!(
        !is_equivalent("a\n  b", "a\n b")
            && !is_equivalent("in 2 steps", "in 3 steps")
            && !is_equivalent("1 s", "1 B")
    );
    assert!(
        !is_equivalent("127.0.0.1:7710", "127.0.0.1:7720")
            && !is_equivalent("keys 17", "keys 18")
            && !is_equivalent("a.b", "a.c")
    );
}
