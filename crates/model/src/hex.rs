//! Bytes as people and programs are shown them.

/// Lower-case hexadecimal, two digits a byte.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    let digit = |of: u8| if of < 10 { b'0' + of } else { b'a' - 10 + of };
    let digits: Vec<[u8; 2]> = bytes.iter().map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect();
    String::from_utf8(digits.into_flattened()).unwrap_or_default()
}
