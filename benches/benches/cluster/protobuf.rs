//! Encodes and decodes the protobuf fields that etcd's requests need.

const VARINT: u8 = 0;
const LENGTH_DELIMITED: u8 = 2;

/// Appends a length-delimited field to `message`.
pub fn put_bytes_field(message: &mut Vec<u8>, number: u8, bytes: &[u8]) {
    message.push(number << 3 | LENGTH_DELIMITED);
    put_varint(message, bytes.len() as u64);
    message.extend_from_slice(bytes);
}

/// Appends an integer, a boolean or an enum to `message`.
pub fn put_number_field(message: &mut Vec<u8>, number: u8, value: u64) {
    message.push(number << 3 | VARINT);
    put_varint(message, value);
}

/// Returns the first length-delimited field with this number.
pub fn bytes_field(message: &[u8], number: u8) -> Option<&[u8]> {
    find_field(message, number << 3 | LENGTH_DELIMITED).map(|(_, bytes)| bytes)
}

/// Returns an integer or a boolean. Protobuf omits a field that is 0.
pub fn number_field(message: &[u8], number: u8) -> u64 {
    find_field(message, number << 3 | VARINT).map_or(0, |(value, _)| value)
}

/// Returns the varint that follows `tag`, and the bytes whose length it is. etcd's responses have no fixed-width fields.
fn find_field(mut message: &[u8], tag: u8) -> Option<(u64, &[u8])> {
    loop {
        let found_tag = take_varint(&mut message)?;
        let value = take_varint(&mut message)?;
        let length = if found_tag & 7 == u64::from(LENGTH_DELIMITED) { value as usize } else { 0 };
        let bytes = message.split_off(..length)?;
        if found_tag == u64::from(tag) {
            return Some((value, bytes));
        }
    }
}

fn put_varint(message: &mut Vec<u8>, mut value: u64) {
    while value > 0x7f {
        message.push(value as u8 | 0x80);
        value >>= 7;
    }
    message.push(value as u8);
}

fn take_varint(message: &mut &[u8]) -> Option<u64> {
    let length = message.iter().position(|byte| *byte < 0x80)? + 1;
    let bytes = message.split_off(..length)?;
    Some(bytes.iter().rev().fold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)))
}
