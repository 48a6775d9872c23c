//! Loads and reloads files that may change while the node runs, such as secrets and certificates.
//!
//! The node polls the files every second. It does not reload them on SIGHUP, because closing a terminal also
//! sends that signal.
//!
//! A poll may see a partially written file. For example, while `cat old new > secret` rotates a secret, the
//! file briefly contains only the old one. A change therefore takes effect only once two consecutive reads
//! agree, which also avoids loading a new certificate together with the old key.

use std::time::Duration;

use tokio::time::sleep;

/// The interval between two reads.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of reads at startup if the files are invalid and keep changing.
const LOAD_ATTEMPTS_MAX: usize = 10;

/// Reads and parses the files at startup. Files that are being replaced may be inconsistent for a moment, so
/// a failure is retried.
///
/// # Errors
/// Returns the read or parse error if two consecutive reads give the same result, or after
/// `LOAD_ATTEMPTS_MAX` reads.
pub async fn load<F: PartialEq, T>(
    read: impl Fn() -> Result<F, String>,
    parse: impl Fn(&F) -> Result<T, String>,
) -> Result<(F, T), String> {
    let (mut previous_read, mut attempts) = (None, 0);
    loop {
        attempts += 1;
        let contents = read();
        let error = match contents.as_ref().map_err(Clone::clone).and_then(&parse) {
            Ok(parsed) => return contents.map(|contents| (contents, parsed)),
            Err(error) => error,
        };
        if previous_read.as_ref() == Some(&contents) || attempts == LOAD_ATTEMPTS_MAX {
            return Err(error);
        }
        previous_read = Some(contents);
        sleep(POLL_INTERVAL).await;
    }
}

/// Polls the files forever and calls `apply` when their contents change.
///
/// If reading or applying fails, the current value stays in use. The error is logged once, followed by
/// `error_suffix`. Later polls pass the rejected contents to `apply` again, because a certificate may become
/// valid in the meantime.
pub async fn poll_for_changes<T: PartialEq>(
    current: T,
    read: impl Fn() -> Result<T, String>,
    apply: impl FnMut(&T) -> Result<(), String>,
    error_suffix: &str,
) {
    poll_and_report(current, read, apply, error_suffix, drop).await;
}

/// Like `poll_for_changes`, but also passes the outcome of each poll to `report`: the reason why the files are not in
/// use, or `None` if they are.
pub async fn poll_and_report<T: PartialEq>(
    mut current: T,
    read: impl Fn() -> Result<T, String>,
    mut apply: impl FnMut(&T) -> Result<(), String>,
    error_suffix: &str,
    report: impl Fn(Option<String>),
) {
    let (mut previous_read, mut last_rejected) = (None, None);
    loop {
        sleep(POLL_INTERVAL).await;
        let contents = read();
        if previous_read.as_ref() != Some(&contents) {
            previous_read = Some(contents);
            continue;
        }
        let error = match &contents {
            Ok(unchanged) if *unchanged == current => None,
            Ok(changed) => apply(changed).err(),
            Err(error) => Some(error.clone()),
        };
        report(error.clone());
        match error {
            Some(error) if last_rejected.as_ref() != Some(&contents) => {
                tracing::error!("{error}; {error_suffix}");
                last_rejected = Some(contents);
            }
            Some(_) => {}
            None => {
                last_rejected = None;
                current = contents.unwrap_or(current);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn load_retries_while_files_are_being_replaced() {
        let parse_pair =
            |pair: &(i32, i32)| (pair.0 == pair.1).then_some(pair.0).ok_or_else(|| "mismatch".to_owned());
        let attempts = Cell::new(0);
        let load_from = |results: &'static [Result<(i32, i32), &'static str>]| {
            attempts.set(0);
            let next = || {
                attempts.set(attempts.get() + 1);
                results[(attempts.get() - 1) % results.len()].map_err(str::to_owned)
            };
            load(next, parse_pair)
        };
        assert_eq!(load_from(&[Ok((1, 1))]).await, Ok(((1, 1), 1)));
        assert_eq!(load_from(&[Err("not there"), Ok((2, 1)), Ok((2, 2))]).await, Ok(((2, 2), 2)));
        assert_eq!((load_from(&[Ok((2, 1))]).await, attempts.get()), (Err("mismatch".to_owned()), 2));
        assert_eq!(
            (load_from(&[Err("a"), Err("b")]).await, attempts.get()),
            (Err("b".to_owned()), LOAD_ATTEMPTS_MAX)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn applies_stable_changes_and_retries_rejected_ones() {
        let contents = RefCell::new(Ok(1));
        let (applied, is_valid) = (RefCell::new(Vec::new()), Cell::new(true));
        let apply = |value: &i32| {
            let accepted = is_valid.get();
            if accepted {
                applied.borrow_mut().push(*value);
            }
            accepted.then_some(()).ok_or_else(|| "not yet".to_owned())
        };
        let steps = async {
            let set_and_wait = async |next: Result<i32, String>| {
                *contents.borrow_mut() = next;
                sleep(3 * POLL_INTERVAL).await;
            };
            set_and_wait(Ok(1)).await;
            assert_eq!(*applied.borrow(), [0; 0], "unchanged contents must not be applied");
            set_and_wait(Ok(2)).await;
            set_and_wait(Err("gone".into())).await;
            set_and_wait(Ok(2)).await;
            assert_eq!(*applied.borrow(), [2]);
            for partial in [3, 4, 5, 6, 7] {
                *contents.borrow_mut() = Ok(partial);
                sleep(POLL_INTERVAL.mul_f64(0.9)).await;
            }
            is_valid.set(false);
            set_and_wait(Ok(8)).await;
            assert_eq!(*applied.borrow(), [2], "partially written contents must not be applied");
            is_valid.set(true);
            set_and_wait(Ok(8)).await;
            assert_eq!(*applied.borrow(), [2, 8]);
        };
        tokio::select! {
            () = poll_for_changes(1, || contents.borrow().clone(), apply, "keeping the previous value") => {}
            () = steps => {}
        }
    }
}
