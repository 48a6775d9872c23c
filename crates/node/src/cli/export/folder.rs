//! `mangrove export --dir`: the values of a prefix as files, as `import --dir` takes them back. A key may be any bytes; nothing is
//! ever written outside of the folder.

use std::collections::HashSet;
use std::fs::{self, Metadata, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::pin::pin;

use client::{KeyRange, Listed, Listing, Row, Show};
use command::why;
use futures_util::StreamExt;
use serde::Serialize;

use super::super::endpoint::Endpoints;
use super::super::error::CliError;
use super::super::output::{self, Colour, Screen, bytes_shown, counted};
use super::super::progress::Progress;
use crate::cli::import::{self, Reason, Skipped, SkippedView};

/// The whole of `export --dir --json`.
#[derive(Debug, Default, Serialize)]
pub(crate) struct Summary {
    /// Files that have the value of their key now.
    files: u64,
    /// Those of them that had it before.
    there: u64,
    bytes: u64,
    /// Keys with siblings, of which a file has the latest.
    with_siblings: u64,
    skipped: Vec<SkippedView>,
}

pub(super) async fn run(folder: &Path, prefix: &[u8], json: bool, from: &Endpoints) -> Result<(), CliError> {
    let unusable =
        |error: io::Error| CliError::Refused(format!("{} cannot be written to: {error}", folder.display()));
    if folder == Path::new("-") {
        return Err(CliError::Refused("--dir wants a folder, and - is stdout: name another one".to_owned()));
    }
    let remote = from.connect()?;
    fs::create_dir_all(folder).map_err(unusable)?;
    let mut files = Files { folder, written: HashSet::new() };
    let (mut summary, mut left, mut progress) = (Summary::default(), Vec::new(), Progress::new(0, json));
    let listing = Listing { range: KeyRange::prefix(prefix), show: Show::Values, ..Listing::default() };
    let mut rows = pin!(remote.client.list_stream(&listing));
    while let Some(row) = rows.next().await {
        let row = row.map_err(|error| {
            let (why, files) = (why::text(error, false), summary.files);
            CliError::Failed(format!("it broke off after {files} files: {why}; run the same export again"))
        })?;
        let Row::Item(Listed { key, value: Some(value), siblings, .. }) = row else { continue };
        let name = key.as_bytes().get(prefix.len()..).unwrap_or_default();
        match files.write(name, &value).map_err(unusable)? {
            Ok(is_new) => {
                summary.files += 1;
                summary.there += u64::from(!is_new);
                summary.bytes += value.len() as u64;
                summary.with_siblings += u64::from(siblings > 1);
            }
            Err(reason) => left.push(Skipped { path: key.to_percent().into(), reason }),
        }
        let (files, bytes) = (summary.files, summary.bytes);
        progress.show(files, || format!("{files} files, {}", bytes_shown(bytes)));
    }
    drop(progress);
    summary.skipped = left.iter().map(Skipped::view).collect();
    if json {
        output::print_json(&summary)?;
    } else {
        output::print(summary.text(folder, Screen::stdout()) + &import::table(Screen::stdout(), &left))?;
    }
    import::told(&left, "key was", "keys were")
}

impl Summary {
    fn text(&self, folder: &Path, screen: Screen) -> String {
        let (files, bytes) = (counted(self.files, "file", "files"), bytes_shown(self.bytes));
        let there = import::there(self.there);
        let line =
            format!("exported {files}, {bytes}, to {}{there}", output::harmless(&folder.to_string_lossy()));
        let mut text = format!("{}\n", screen.paint(Colour::Green, &line));
        if self.with_siblings > 0 {
            let keys = counted(self.with_siblings, "key has", "keys have");
            text.push_str(&format!("{keys} siblings, of which the latest was written\n"));
        }
        text
    }
}

/// A folder, and what was written there.
struct Files<'a> {
    folder: &'a Path,
    /// By device and inode: some file systems take two names for one.
    written: HashSet<(u64, u64)>,
}

impl Files<'_> {
    /// Writes a value, or says why it has no place; whether that changed anything.
    fn write(&mut self, name: &[u8], value: &[u8]) -> io::Result<Result<bool, Reason>> {
        let path = match self.place(name) {
            Ok(Ok(path)) => path,
            Ok(Err(reason)) => return Ok(Err(reason)),
            Err(error) => return left_out(error),
        };
        match path.symlink_metadata() {
            Ok(there) if self.written.contains(&id(&there)) => return Ok(Err(Reason::Taken)),
            Ok(there) if !there.is_file() => return Ok(Err(Reason::InTheWay)),
            Ok(there) if there.len() == value.len() as u64 && fs::read(&path)? == value => {
                self.written.insert(id(&there));
                return Ok(Ok(false));
            }
            _ => {}
        }
        // Who reads it meanwhile sees the old value or the new one.
        let readable = Permissions::from_mode(0o666);
        let mut file = tempfile::Builder::new()
            .permissions(readable)
            .tempfile_in(path.parent().unwrap_or(self.folder))?;
        if let Ok(there) = path.symlink_metadata() {
            file.as_file().set_permissions(there.permissions())?;
        }
        file.write_all(value)?;
        match file.persist(&path) {
            Ok(file) => {
                self.written.insert(id(&file.metadata()?));
                Ok(Ok(true))
            }
            Err(error) => left_out(error.error),
        }
    }

    /// Where a value goes. Its folders are made, and no link is followed.
    fn place(&self, name: &[u8]) -> io::Result<Result<PathBuf, Reason>> {
        let parts: Vec<&[u8]> = name.split(|byte| *byte == b'/').collect();
        if parts.iter().any(|part| matches!(*part, b"" | b"." | b"..") || part.contains(&0)) {
            return Ok(Err(Reason::NoPath));
        }
        let mut path = self.folder.to_path_buf();
        for (index, part) in parts.iter().enumerate() {
            if index > 0 {
                match path.symlink_metadata() {
                    Ok(there) if there.is_dir() => {}
                    Ok(_) => return Ok(Err(Reason::InTheWay)),
                    Err(error) if error.kind() == ErrorKind::NotFound => fs::create_dir(&path)?,
                    Err(error) => return Err(error),
                }
            }
            path.push(std::ffi::OsStr::from_bytes(part));
        }
        Ok(Ok(path))
    }
}

/// A name that is too long keeps back no others.
fn left_out<T>(error: io::Error) -> io::Result<Result<T, Reason>> {
    if error.kind() == ErrorKind::InvalidFilename { Ok(Err(Reason::NameTooLong)) } else { Err(error) }
}

fn id(file: &Metadata) -> (u64, u64) {
    (file.dev(), file.ino())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn no_key_leads_out_of_the_folder_and_none_takes_anothers_place() {
        let home = tempfile::tempdir().unwrap();
        let (folder, outside) = (home.path().join("folder"), home.path().join("outside"));
        fs::create_dir_all(folder.join("sub")).unwrap();
        fs::write(&outside, "mine").unwrap();
        symlink(&outside, folder.join("link")).unwrap();
        symlink(home.path(), folder.join("up")).unwrap();
        let mut files = Files { folder: &folder, written: HashSet::new() };
        let mut write = |name: &[u8]| files.write(name, b"value").unwrap();
        for name in [&b"a"[..], b"sub/b", b"c d/\xff/%2F", b"...", b"-rf"] {
            assert_eq!(write(name), Ok(true), "{name:?}");
            assert_eq!(fs::read(folder.join(std::ffi::OsStr::from_bytes(name))).unwrap(), b"value");
        }
        let long = [b'x'; 300];
        for (name, reason) in [
            (&b""[..], Reason::NoPath),
            (b"../outside", Reason::NoPath),
            (b"sub/../../outside", Reason::NoPath),
            (b"/etc/x", Reason::NoPath),
            (b"sub//b", Reason::NoPath),
            (b"sub/", Reason::NoPath),
            (b"nul\0", Reason::NoPath),
            (b"link", Reason::InTheWay),
            (b"up/outside", Reason::InTheWay),
            (b"a/b", Reason::InTheWay),
            (b"sub", Reason::InTheWay),
            (b"a", Reason::Taken),
            (&long, Reason::NameTooLong),
            (&[&long[..], b"/x"].concat(), Reason::NameTooLong),
        ] {
            assert_eq!(write(name), Err(reason), "{name:?}");
        }
        assert_eq!(fs::read_to_string(&outside).unwrap(), "mine");
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 2);
        // Again, as the next export would.
        let mut files = Files { folder: &folder, written: HashSet::new() };
        assert_eq!(
            (files.write(b"a", b"value").unwrap(), files.write(b"sub/b", b"other").unwrap()),
            (Ok(false), Ok(true))
        );
    }
}
