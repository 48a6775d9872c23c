//! States the results of `mangrove bench repair` in a few sentences, which precede the table.

use super::report::format_duration;
use super::results::{CaseResult, REFILL_PATTERN, to_millis};
use crate::output::{format_bytes, format_count};

/// Describes the largest repair and the refill. Of several methods and round trips, it describes the first.
pub(super) fn describe(rows: &[CaseResult]) -> String {
    let Some(first) = rows.first() else { return String::new() };
    let has_first_settings = |row: &&CaseResult| {
        row.case.requested_method == first.case.requested_method && row.case.rtt == first.case.rtt
    };
    let (refills, repairs): (Vec<_>, Vec<_>) =
        rows.iter().filter(has_first_settings).partition(|row| row.case.divergence_pattern == REFILL_PATTERN);
    let mut sentences = Vec::new();
    // `max_by_key` returns the last of equal rows.
    if let Some(repair) = repairs.into_iter().rev().max_by_key(|row| row.case.differing_count) {
        sentences.push(describe_repair(repair));
    }
    if let Some(refill) = refills.first() {
        let keys = format_count(refill.case.differing_count);
        let traffic = describe_ratio(refill).map_or(String::new(), |ratio| format!(", with {ratio} traffic"));
        sentences
            .push(format!("An empty node copied all {keys} keys in {}{traffic}.", describe_speed(refill)));
    }
    sentences.join(" ")
}

fn describe_repair(row: &CaseResult) -> String {
    let keys = format_count(row.case.key_count);
    let traffic = format_bytes(row.median("bytes_total") as u64);
    let distance = match row.case.rtt {
        Some(rtt) if !rtt.is_zero() => format!(" over a round trip of {} ms", to_millis(rtt)),
        _ => String::new(),
    };
    let load = if row.case.request_rate > 0 { " and the clients' new writes" } else { "" };
    match describe_ratio(row) {
        Some(ratio) if row.case.differing_count > 0 => format!(
            "Repairing {} of {keys} keys{load}{distance} took {}. The nodes sent {traffic}, which is {ratio} of \
             sending only what each one lacked.",
            format_count(row.case.differing_count),
            describe_speed(row),
        ),
        _ => {
            let duration = format_duration(row.median("wall_ms"));
            format!("Comparing {keys} equal keys{load}{distance} took {duration} and {traffic} of traffic.")
        }
    }
}

fn describe_speed(row: &CaseResult) -> String {
    let rate = format_count(row.median("keys_per_second") as u64);
    format!("{} ({rate} keys per second)", format_duration(row.median("wall_ms")))
}

fn describe_ratio(row: &CaseResult) -> Option<String> {
    row.ratio_to_ideal().map(|ratio| format!("{ratio:.2} times the ideal"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::bench::repair::test_support::example_case_result;

    #[test]
    fn describes_the_largest_repair_and_the_refill_of_the_first_settings() {
        let mut rows = [1_000_000, 0, 1_000, 1, 5_000].map(|count| example_case_result(count, 1));
        rows[0].case.divergence_pattern = REFILL_PATTERN;
        rows[4].case.rtt = Some(Duration::from_millis(80));
        assert_eq!(
            describe(&rows),
            "Repairing 1,000 of 1,000,000 keys took 21.5 ms (46,512 keys per second). The nodes sent 195.8 KiB, which is \
             1.18 times the ideal of sending only what each one lacked. An empty node copied all 1,000,000 keys in 20.0 s \
             (49,996 keys per second), with 1.18 times the ideal traffic."
        );
        assert!(describe(&rows[4..]).contains("keys over a round trip of 80 ms took"));
        assert_eq!(describe(&rows[1..2]), "Comparing 1,000,000 equal keys took 1.5 ms and 500 B of traffic.");
    }

    #[test]
    fn writes_of_clients_do_not_count_as_differing_keys() {
        let mut row = example_case_result(1_000, 1);
        row.case.differing_count = 0;
        row.case.request_rate = 500;
        let text = describe(&[row]);
        assert!(
            text.starts_with("Comparing 1,000,000 equal keys and the clients' new writes took"),
            "{text}"
        );
    }

    #[test]
    fn round_trip_keeps_its_fraction_of_a_millisecond() {
        let mut row = example_case_result(1_000, 1);
        row.case.rtt = Some(Duration::from_micros(500));
        assert!(describe(&[row]).contains("over a round trip of 0.5 ms"));
    }
}
