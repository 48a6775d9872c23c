//! Hexadecimal formatting.

/// Formats `bytes` as lowercase hexadecimal, with two digits per byte.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    let to_digit = |nibble: u8| if nibble < 10 { b'0' + nibble } else { b'a' - 10 + nibble };
    let digits: Vec<[u8; 2]> = bytes.iter().map(|byte| [to_digit(byte >> 4), to_digit(byte & 15)]).collect();
    String::from_utf8(digits.into_flattened()).unwrap_or_default()
}
