//! Generates the rows that the benchmark writes.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::Value;

/// The source of the values. Keys are always 20 bytes long, and in pseudorandom order.
#[derive(Clone)]
pub enum Rows {
    /// Incompressible values of this many bytes.
    Random(usize),
    /// JSON documents, which are repeated as often as necessary.
    Json(Vec<String>),
}

impl Rows {
    /// Reads the elements of a JSON array. The array may be a field of the top-level object.
    pub fn from_json_file(path: &str) -> Result<Rows, String> {
        let contents = std::fs::read(path).map_err(|error| format!("{path}: {error}"))?;
        let text = model::text::decode(&contents).map_err(|error| format!("{path}: {error}"))?;
        let json: Value = serde_json::from_str(&text).map_err(|error| format!("{path}: {error}"))?;
        let array = json.as_array().or_else(|| json.as_object()?.values().find_map(Value::as_array));
        let array =
            array.filter(|array| !array.is_empty()).ok_or(format!("{path} contains no array of values"))?;
        Ok(Rows::Json(array.iter().map(Value::to_string).collect()))
    }

    /// Returns the key and the value of row `number`.
    pub fn get(&self, number: u64) -> (String, Vec<u8>) {
        let value = match self {
            Rows::Random(value_bytes) => {
                let mut value = vec![0; *value_bytes];
                StdRng::seed_from_u64(number).fill_bytes(&mut value);
                value
            }
            Rows::Json(values) => values[(number % values.len() as u64) as usize].clone().into_bytes(),
        };
        // Multiplying by an odd constant is a bijection, so the keys are distinct.
        (format!("{:020}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15)), value)
    }

    pub fn describe(&self) -> String {
        match self {
            Rows::Random(value_bytes) => format!("keys of 20 bytes, values of {value_bytes}"),
            Rows::Json(values) => {
                let mean_bytes = values.iter().map(String::len).sum::<usize>() / values.len();
                format!("keys of 20 bytes, {} JSON values of {mean_bytes} bytes on average", values.len())
            }
        }
    }
}
