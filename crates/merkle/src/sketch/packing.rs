//! The wire encoding of the cells of a sketch (a rateless invertible Bloom lookup table, or IBLT). A cell
//! consists of three elements of a prime field.

use super::field::SketchField;

/// Appends the encoding of `cells` to `bytes`. Elements are little-endian, and a cell takes 9 or 12 bytes
/// depending on the field.
pub fn pack_cells(field: SketchField, cells: &[[u32; 3]], bytes: &mut Vec<u8>) {
    bytes.reserve(cells.len() * field.cell_bytes());
    match field {
        SketchField::Small => cells.iter().flatten().for_each(|element| {
            let [low, middle, high, _] = element.to_le_bytes();
            bytes.extend([low, middle, high]);
        }),
        SketchField::Large => cells.iter().flatten().for_each(|element| bytes.extend(element.to_le_bytes())),
    }
}

/// Decodes the output of [`pack_cells`]. Returns `None` if the last cell is incomplete or an element is
/// outside the field.
pub fn unpack_cells(field: SketchField, bytes: &[u8]) -> Option<Vec<[u32; 3]>> {
    let width = field.element_bytes();
    if !bytes.len().is_multiple_of(3 * width) {
        return None;
    }
    let read_element =
        |bytes: &[u8]| bytes.iter().rev().fold(0, |element, byte| element << 8 | u32::from(*byte));
    let mut cells = vec![[0; 3]; bytes.len() / (3 * width)];
    let mut max_element = 0;
    for (element, bytes) in cells.iter_mut().flatten().zip(bytes.chunks_exact(width)) {
        *element = read_element(bytes);
        max_element = max_element.max(*element);
    }
    (u64::from(max_element) < field.prime()).then_some(cells)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packed_cells_round_trip_and_invalid_cells_are_rejected() {
        for field in [SketchField::Small, SketchField::Large] {
            let max_element = (field.prime() - 1) as u32;
            let cells = vec![[0, 1, max_element], [max_element, 256, 0x12_3456]];
            let mut bytes = Vec::new();
            pack_cells(field, &cells, &mut bytes);
            assert_eq!(bytes.len(), 2 * field.cell_bytes());
            assert_eq!(unpack_cells(field, &bytes), Some(cells));
            assert_eq!(unpack_cells(field, &bytes[1..]), None);
            let mut out_of_field = Vec::new();
            pack_cells(field, &[[0, max_element + 1, 0]], &mut out_of_field);
            assert_eq!(unpack_cells(field, &out_of_field), None);
            assert_eq!(unpack_cells(field, &[]), Some(Vec::new()));
        }
    }
}
