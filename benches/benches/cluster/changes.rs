//! Chooses the loaded rows that are overwritten and deleted while a node is down.

use crate::rows::Rows;

/// The number of overwrites in [`Changes::sample_of_overwrites`].
const SAMPLE_ROWS: u64 = 32;

pub enum Change {
    /// A key and its new value.
    Overwrite(String, Vec<u8>),
    Delete(String),
}

/// A sequence of changes to rows that are evenly spaced among the loaded ones. Changes with an even index are
/// overwrites, and the others are deletes.
#[derive(Clone, Copy)]
pub struct Changes {
    count: u64,
    loaded_rows: u64,
}

impl Changes {
    /// Each row changes at most once, so `count` is limited to `loaded_rows`.
    pub fn new(count: u64, loaded_rows: u64) -> Changes {
        Changes { count: count.min(loaded_rows), loaded_rows }
    }

    pub fn count(self) -> u64 {
        self.count
    }

    pub fn get(self, index: u64, rows: &Rows) -> Change {
        if index.is_multiple_of(2) {
            let (key, value) = self.overwritten_row(index, rows);
            return Change::Overwrite(key, value);
        }
        Change::Delete(rows.get(self.row_number(index)).0)
    }

    /// Returns `number` if that row is never deleted, and otherwise the previous row, which is not.
    pub fn surviving_row(self, number: u64) -> u64 {
        let index = (number * self.count).div_ceil(self.loaded_rows);
        let is_deleted = !index.is_multiple_of(2) && self.row_number(index) == number;
        number - u64::from(is_deleted)
    }

    /// Returns the keys and new values of evenly spaced overwrites, starting with the last one.
    pub fn sample_of_overwrites(self, rows: &Rows) -> Vec<(String, Vec<u8>)> {
        let overwrites = self.count.div_ceil(2);
        let spacing = overwrites.div_ceil(SAMPLE_ROWS) as usize;
        (0..overwrites).rev().step_by(spacing).map(|number| self.overwritten_row(2 * number, rows)).collect()
    }

    fn row_number(self, index: u64) -> u64 {
        index * self.loaded_rows / self.count
    }

    /// An overwritten row gets the value of the next row.
    fn overwritten_row(self, index: u64, rows: &Rows) -> (String, Vec<u8>) {
        let number = self.row_number(index);
        (rows.get(number).0, rows.get(number + 1).1)
    }
}
