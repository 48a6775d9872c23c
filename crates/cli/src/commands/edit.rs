//! `mangrove edit`: opens a value in an editor and writes the result back.
//!
//! The write carries the context token from the initial read, which records the siblings (concurrent values)
//! that the user saw. The write therefore replaces only those siblings.

use std::ffi::OsString;
use std::fs::{File, OpenOptions, Permissions};
use std::io::{Read, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::PathBuf;

use clap::Args;
use client::{PutOptions, ReadOptions, Sibling, Siblings, Written};
use command::error::CliError;
use command::explain::explain_write_error;
use command::output::{self, sanitize};
use jiff::{SignedDuration, Timestamp};
use model::Key;
use serde::Serialize;
use settings::VALUE_BYTES_LIMIT;
use tempfile::TempDir;
use tokio::process::Command;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::arguments::keys::{self, NonOptionParser};
use crate::endpoint::{EndpointArgs, RemoteClient};

/// Edit a value in your editor ($VISUAL, $EDITOR or vi)
///
/// The edit replaces only the value that you saw. If another client writes in the meantime, both values are
/// kept. Siblings are shown together, so that you can merge them. The value is written if the editor succeeds
/// and the text has changed. The content type and expiry are preserved.
#[derive(Debug, Args)]
pub(crate) struct EditArgs {
    /// The key, percent-encoded as in the output of mangrove list. A missing key is created
    #[arg(value_name = "KEY", value_parser = NonOptionParser, allow_hyphen_values = true)]
    key: OsString,

    /// Edit the value even if it is not text
    #[arg(long)]
    force: bool,

    /// Print the result as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    endpoints: EndpointArgs,
}

/// The output of `edit --json`.
#[derive(Serialize)]
struct EditView {
    key: String,
    /// Whether a value was written.
    written: bool,
    /// The number of siblings after the write, or null if nothing was written.
    siblings: Option<usize>,
}

pub(crate) async fn run(arguments: EditArgs) -> Result<(), CliError> {
    let key = keys::parse_key(&arguments.key)?;
    let remote = arguments.endpoints.connect()?;
    let original = EditableValue::new(remote.client.get_siblings_with(&key, &ReadOptions::default()).await?);
    if let Some(name) =
        original.siblings.iter().find_map(|sibling| api::type_name(sibling.content_type.as_deref()?))
    {
        return Err(CliError::Refused(format!(
            "{key} is a {name}, which cannot be edited as a whole: see mangrove {} --help",
            if name == "counter" { "incr" } else { "put" }
        )));
    }
    if !arguments.force && !original.is_text() {
        return Err(CliError::Refused(format!(
            "{key} is not text, and an editor may corrupt it: use mangrove get --output FILE and mangrove put --file FILE, or \
             pass --force"
        )));
    }
    let mut draft = DraftFile::new(&key, &original.text)?;
    let put_response = match edit_and_write(&remote, &key, &original, &mut draft).await {
        Ok(put_response) => put_response,
        Err(error) => return Err(draft.preserve_on_error(&key, &original, error)),
    };
    if arguments.json {
        let siblings = put_response.as_ref().map(|put_response| put_response.siblings);
        return output::print_json(&EditView {
            key: key.to_percent(),
            written: siblings.is_some(),
            siblings,
        });
    }
    match put_response {
        None => output::print_stderr(&format!("{key} is unchanged: nothing was written")),
        Some(Written { siblings, .. }) if siblings > 1 => output::print_stderr(&format!(
            "{key} was written concurrently by another client: both values were kept, so it now has {siblings} siblings; \
             merge them with: mangrove edit {key}"
        )),
        Some(_) => output::print_stderr(&format!("{key} was written")),
    }
    Ok(())
}

/// Runs the editor and writes the result. Returns the node's response to the write, or `None` if the text is
/// unchanged.
async fn edit_and_write(
    remote: &RemoteClient,
    key: &Key,
    original: &EditableValue,
    draft: &mut DraftFile,
) -> Result<Option<Written>, CliError> {
    let text = draft.run_editor().await?;
    let Some(value) = original.value_to_write(text)? else { return Ok(None) };
    let options = original.put_options(Timestamp::now())?;
    // Ctrl-C was ignored while the editor ran. From here on it cancels the write.
    tokio::select! {
        written = remote.client.put_with(key, value, &options) => written.map(Some).map_err(explain_write_error),
        () = draft.wait_for_interrupt() => Err(CliError::Failed(
            "stopped by a signal; the value may have been written: check before you retry".to_owned(),
        )),
    }
}

/// The maximum length of the draft's file name.
const FILE_NAME_BYTES_MAX: usize = 64;

/// The temporary file that the editor opens. Only the current user can read it. It is deleted afterwards,
/// unless the edit fails and the user's changes would be lost.
#[derive(Debug)]
struct DraftFile {
    /// A private directory, because editors write backup copies next to the file with arbitrary permissions.
    directory: TempDir,
    path: PathBuf,
    interrupts: Signal,
}

impl DraftFile {
    fn new(key: &Key, text: &[u8]) -> Result<Self, CliError> {
        let file_error =
            |error| CliError::Refused(format!("cannot create a temporary file: {error}; check TMPDIR"));
        let owner_only = Permissions::from_mode(0o700);
        let directory = tempfile::Builder::new()
            .prefix("mangrove-edit-")
            .permissions(owner_only)
            .tempdir()
            .map_err(file_error)?;
        let path = directory.path().join(draft_file_name(key));
        let mut file =
            OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path).map_err(file_error)?;
        file.write_all(text).map_err(file_error)?;
        let interrupts = signal(SignalKind::interrupt())
            .map_err(|error| CliError::Failed(format!("cannot install signal handlers: {error}")))?;
        Ok(Self { directory, path, interrupts })
    }

    /// Runs the editor and returns the edited text.
    async fn run_editor(&mut self) -> Result<Vec<u8>, CliError> {
        let editor = editor_command();
        let editor_name = editor.to_string_lossy().into_owned();
        // Run the editor through a shell, because `$VISUAL` and `$EDITOR` may include arguments.
        let mut shell_command = editor;
        shell_command.push(" \"$@\"");
        let mut child = Command::new("sh")
            .arg("-c")
            .arg(shell_command)
            .arg("sh")
            .arg(&self.path)
            .spawn()
            .map_err(|error| CliError::Refused(format!("cannot start the editor: sh: {error}")))?;
        let status = loop {
            tokio::select! {
                status = child.wait() => break status,
                // The editor receives Ctrl-C too, and decides how to handle it.
                _ = self.interrupts.recv() => {}
            }
        };
        match status {
            Ok(status) if status.success() => self.read_text(),
            Ok(status) => Err(CliError::Failed(format!(
                "nothing was written: the editor ({editor_name}) ended with {status}; set $VISUAL or $EDITOR to use another one"
            ))),
            Err(error) => {
                Err(CliError::Failed(format!("nothing was written: cannot wait for {editor_name}: {error}")))
            }
        }
    }

    fn read_text(&self) -> Result<Vec<u8>, CliError> {
        let mut text = Vec::new();
        let result =
            File::open(&self.path).and_then(|file| file.take(VALUE_BYTES_LIMIT + 1).read_to_end(&mut text));
        result.map_err(|error| {
            CliError::Failed(format!("nothing was written: the edited file cannot be read: {error}"))
        })?;
        if text.len() as u64 > VALUE_BYTES_LIMIT {
            return Err(CliError::Failed(
                "nothing was written: the text is larger than 16 MiB, the upper limit for any cluster"
                    .to_owned(),
            ));
        }
        Ok(text)
    }

    /// Completes when the process receives SIGINT.
    async fn wait_for_interrupt(&mut self) {
        self.interrupts.recv().await;
    }

    /// If the user changed the draft, keeps the file and extends `error` with a `mangrove put` command that
    /// stores the file's contents.
    fn preserve_on_error(self, key: &Key, original: &EditableValue, error: CliError) -> CliError {
        let was_changed = std::fs::read(&self.path).is_ok_and(|text| text != original.text);
        let (true, Some(reason)) = (was_changed, error.message()) else { return error };
        // `keep` prevents the directory from being deleted.
        let _directory = self.directory.keep();
        let context_flag = original
            .context_token
            .as_ref()
            .map(|context_token| format!(" --context {context_token}"))
            .unwrap_or_default();
        CliError::Failed(format!(
            "{reason}; your text was saved; write it with: mangrove put {key} --file {}{context_flag}",
            self.path.display()
        ))
    }
}

fn editor_command() -> OsString {
    let mut candidates = ["VISUAL", "EDITOR"].into_iter().filter_map(std::env::var_os);
    candidates.find(|editor| !editor.is_empty()).unwrap_or_else(|| "vi".into())
}

/// Derives a safe file name from the last segment of the key, so that the editor can choose its syntax
/// highlighting.
fn draft_file_name(key: &Key) -> String {
    let last_segment = key.as_bytes().rsplit(|byte| *byte == b'/').next().unwrap_or_default();
    let is_safe = |byte: &&u8| byte.is_ascii_alphanumeric() || b"._-".contains(byte);
    // Truncate a long name at the start, to keep its extension.
    let name: Vec<u8> =
        last_segment.iter().rev().filter(is_safe).take(FILE_NAME_BYTES_MAX).copied().collect();
    let name: String = name.iter().rev().map(|byte| char::from(*byte)).collect();
    // Avoid names that are hidden, look like an option or refer to a directory.
    match name.trim_start_matches(['.', '-']) {
        "" => "value".to_owned(),
        name => name.to_owned(),
    }
}

/// The siblings of a key as they were read, and the text that represents them in the editor.
#[derive(Debug)]
struct EditableValue {
    /// The initial text for the editor.
    text: Vec<u8>,
    /// The lines that separate the siblings in `text`.
    conflict_markers: Vec<String>,
    /// Whether any sibling ends with a newline.
    has_trailing_newline: bool,
    siblings: Vec<Sibling>,
    context_token: Option<String>,
}

impl EditableValue {
    fn new(response: Siblings) -> Self {
        let Siblings { siblings, context } = response;
        let has_trailing_newline = siblings.iter().any(|sibling| sibling.value.ends_with(b"\n"));
        let (text, conflict_markers) = match siblings.as_slice() {
            [] => (Vec::new(), Vec::new()),
            [only] => (only.value.to_vec(), Vec::new()),
            several => join_with_markers(several),
        };
        Self { text, conflict_markers, has_trailing_newline, siblings, context_token: context }
    }

    /// Returns whether the value is text, which an editor will not corrupt.
    fn is_text(&self) -> bool {
        std::str::from_utf8(&self.text).is_ok_and(|text| !text.contains('\0'))
    }

    /// Returns the value to write, or `None` if the text is unchanged.
    fn value_to_write(&self, mut text: Vec<u8>) -> Result<Option<Vec<u8>>, CliError> {
        // Editors add a final newline. Remove it if the original had none, because the value's consumers may
        // not expect it.
        if !self.has_trailing_newline && text.ends_with(b"\n") && text != self.text {
            text.pop();
        }
        if text == self.text {
            return Ok(None);
        }
        let is_marker = |line: &[u8]| {
            self.conflict_markers.iter().any(|marker| marker.as_bytes() == line.trim_ascii_end())
        };
        if text.split(|byte| *byte == b'\n').any(is_marker) {
            return Err(CliError::Failed(
                "nothing was written: the conflict markers (<<<<<<<, =======, >>>>>>>) are still in the text"
                    .to_owned(),
            ));
        }
        Ok(Some(text))
    }

    /// Returns the options for a write that replaces exactly the siblings that the user saw.
    fn put_options(&self, now: Timestamp) -> Result<PutOptions, CliError> {
        // The node returns the siblings newest first.
        let newest = self.siblings.first();
        let content_type = match newest {
            Some(newest) => newest.content_type.clone(),
            None => Some("text/plain; charset=utf-8".to_owned()),
        };
        let expires = newest.and_then(|newest| newest.expires.as_deref());
        let ttl = expires.map(|expires_at| remaining_ttl(expires_at, now)).transpose()?;
        // Without a context token, the node cannot tell which siblings the user saw. In that case, set `add`,
        // which stores the value as a further sibling and replaces nothing.
        let (add, context) = (self.context_token.is_none(), self.context_token.clone());
        Ok(PutOptions { content_type, context, ttl, add, ..PutOptions::default() })
    }
}

fn remaining_ttl(expires: &str, now: Timestamp) -> Result<std::time::Duration, CliError> {
    let expires_at: Timestamp = expires.parse().map_err(|_| {
        CliError::Failed(format!("the node returned an invalid expiry time: {}", sanitize(expires)))
    })?;
    let remaining = expires_at.duration_since(now);
    if remaining < SignedDuration::from_millis(1) {
        return Err(CliError::Failed(format!(
            "nothing was written: the value expired during the edit, at {expires_at}"
        )));
    }
    Ok(remaining.unsigned_abs())
}

/// Joins the siblings into one text, newest first. Returns the text and the conflict marker lines in it. The
/// marker before each sibling includes that sibling's dot (its unique write ID), so that a line of a value is
/// not mistaken for a marker.
fn join_with_markers(siblings: &[Sibling]) -> (Vec<u8>, Vec<String>) {
    let (count, mut text, mut conflict_markers) = (siblings.len(), Vec::new(), Vec::new());
    let mut push_marker = |text: &mut Vec<u8>, marker: String| {
        if !text.is_empty() && !text.ends_with(b"\n") {
            text.push(b'\n');
        }
        text.extend_from_slice(marker.as_bytes());
        text.push(b'\n');
        conflict_markers.push(marker);
    };
    for (index, sibling) in siblings.iter().enumerate() {
        let delimiter = if index == 0 { "<<<<<<<" } else { "=======" };
        let time = sibling.time.as_deref().unwrap_or("at an unknown time");
        let marker =
            format!("{delimiter} sibling {} of {count}, written {time} ({})", index + 1, sibling.dot);
        push_marker(&mut text, sanitize(&marker));
        text.extend_from_slice(&sibling.value);
    }
    push_marker(
        &mut text,
        format!(">>>>>>> merge the {count} siblings into one value, and remove these marker lines"),
    );
    (text, conflict_markers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derives_safe_file_name_from_key() {
        for (key, expected) in [
            ("etc/app.toml", "app.toml"),
            ("a", "a"),
            ("..", "value"),
            ("a/", "value"),
            ("x/-rf *;.sh", "rf.sh"),
            ("ü/.env", "env"),
        ] {
            assert_eq!(draft_file_name(&Key::new(key.as_bytes().to_vec()).unwrap()), expected, "{key}");
        }
        assert_eq!(draft_file_name(&Key::new(vec![b'k'; 1000]).unwrap()).len(), FILE_NAME_BYTES_MAX);
    }

    fn sibling(value: &str, expires: Option<&str>) -> Sibling {
        Sibling {
            value: value.as_bytes().to_vec().into(),
            content_type: Some("a/b".into()),
            etag: String::new(),
            dot: format!("dot-{value}").trim().to_owned(),
            time: Some("2026-01-02T03:04:05.678Z".into()),
            expires: expires.map(str::to_owned),
        }
    }

    fn editable(siblings: &[Sibling]) -> EditableValue {
        EditableValue::new(Siblings { siblings: siblings.to_vec(), context: Some("token".into()) })
    }

    fn value_after_edit(original: &EditableValue, text: &str) -> Option<String> {
        original.value_to_write(text.into()).unwrap().map(|value| String::from_utf8(value).unwrap())
    }

    #[test]
    fn strips_trailing_newline_unless_original_had_one() {
        let no_newline = editable(&[sibling("10", None)]);
        assert_eq!(value_after_edit(&no_newline, "10\n"), None);
        assert_eq!(value_after_edit(&no_newline, "11\n").as_deref(), Some("11"));
        assert_eq!(value_after_edit(&no_newline, "").as_deref(), Some(""));
        let with_newline = editable(&[sibling("a\n", None)]);
        assert_eq!(value_after_edit(&with_newline, "a\n"), None);
        assert_eq!(value_after_edit(&with_newline, "b\n").as_deref(), Some("b\n"));
        assert_eq!(value_after_edit(&with_newline, "a").as_deref(), Some("a"));
        assert_eq!(value_after_edit(&editable(&[]), "\n"), None);
    }

    #[test]
    fn separates_siblings_and_rejects_leftover_markers() {
        let conflict = editable(&[sibling("two", None), sibling("one\n", None)]);
        let text = String::from_utf8(conflict.text.clone()).unwrap();
        insta::assert_snapshot!(text, @r"
        <<<<<<< sibling 1 of 2, written 2026-01-02T03:04:05.678Z (dot-two)
        two
        ======= sibling 2 of 2, written 2026-01-02T03:04:05.678Z (dot-one)
        one
        >>>>>>> merge the 2 siblings into one value, and remove these marker lines
        ");
        assert_eq!(value_after_edit(&conflict, &text), None);
        assert!(conflict.value_to_write(text.replace("two", "2").into()).is_err());
        assert!(conflict.value_to_write(text.lines().next().unwrap().into()).is_err());
        assert_eq!(value_after_edit(&conflict, "one and two\n").as_deref(), Some("one and two\n"));
        // A line that only resembles a conflict marker is valid content.
        assert_eq!(value_after_edit(&conflict, "<<<<<<< HEAD\n").as_deref(), Some("<<<<<<< HEAD\n"));
    }

    #[test]
    fn preserves_content_type_and_expiry() {
        let now = "2026-01-02T03:04:00Z".parse().unwrap();
        let options = editable(&[sibling("a", Some("2026-01-02T03:05:30.500Z"))]).put_options(now).unwrap();
        assert_eq!(options.ttl.unwrap().as_millis(), 90_500);
        assert_eq!((options.content_type.as_deref(), options.add), (Some("a/b"), false));
        assert!(editable(&[sibling("a", Some("2026-01-02T03:04:00Z"))]).put_options(now).is_err());
        let new_key =
            EditableValue::new(Siblings { siblings: Vec::new(), context: None }).put_options(now).unwrap();
        assert!(new_key.add && new_key.context.is_none() && new_key.ttl.is_none());
    }

    #[test]
    fn detects_binary_values() {
        assert!(editable(&[sibling("ä", None)]).is_text() && editable(&[]).is_text());
        assert!(!editable(&[sibling("a\0", None)]).is_text());
        assert!(
            !editable(&[sibling("a", None), Sibling { value: vec![0xff].into(), ..sibling("", None) }])
                .is_text()
        );
    }
}
