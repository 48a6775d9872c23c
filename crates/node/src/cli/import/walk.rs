//! The files under a folder and the keys they become: the path's own bytes, joined with '/'.

use std::fs::{File, Metadata};
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use model::Key;
use walkdir::{DirEntry, WalkDir};

use super::super::error::CliError;
use super::super::keys;
use super::{Reason, Skipped};
use crate::cli::import;
use crate::settings::VALUE_BYTES_LIMIT;

/// In a folder that Kubernetes mounts (a ConfigMap, a Secret) this leads to today's files, `..data` -> `..2026_01_02`, and all
/// that people see leads through it: `app.toml` -> `..data/app.toml`. What else begins with two dots is there for that alone.
const MOUNTED: &str = "..data";

/// A file to be written.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ToWrite {
    pub(crate) path: PathBuf,
    pub(crate) key: Key,
    /// Its size when it was found.
    pub(crate) bytes: u64,
}

/// What is under a folder.
#[derive(Debug, Default)]
pub(crate) struct Found {
    pub(crate) files: Vec<ToWrite>,
    pub(crate) skipped: Vec<Skipped>,
}

/// Walks the folder in the order of names. Links are not followed, so that nothing outside of it is read and each file is read
/// once; but those of a mounted folder are, which lead to files that have no other name.
pub(crate) fn walk(folder: &Path, prefix: &[u8]) -> Result<Found, CliError> {
    let unusable = |error: &dyn std::fmt::Display| {
        CliError::Refused(format!("{} cannot be imported: {error}", folder.display()))
    };
    if !std::fs::metadata(folder).map_err(|error| unusable(&error))?.is_dir() {
        return Err(unusable(&"it is not a folder; write a single file with mangrove put KEY --file FILE"));
    }
    std::fs::read_dir(folder).map_err(|error| unusable(&error))?;
    let mut found = Found::default();
    for entry in below(folder) {
        match entry {
            Ok(link) if link.path_is_symlink() && is_mounted(link.path()) => {
                if link.path().is_dir() {
                    below(link.path()).for_each(|entry| found.add(entry, folder, prefix));
                } else {
                    found.add_file(link.path(), link.path().metadata().ok(), folder, prefix);
                }
            }
            entry => found.add(entry, folder, prefix),
        }
    }
    Ok(found)
}

/// All that is under a folder, what makes a mounted folder aside.
fn below(folder: &Path) -> impl Iterator<Item = walkdir::Result<DirEntry>> {
    let is_seen = |entry: &DirEntry| {
        let may_be_aside = entry.depth() > 0 && entry.file_name().as_bytes().starts_with(b"..");
        let beside = entry.path().parent().filter(|_| may_be_aside).and_then(mounted);
        beside.is_none_or(|aside| entry.path() != aside && entry.file_name() != MOUNTED)
    };
    WalkDir::new(folder).sort_by_file_name().into_iter().filter_entry(is_seen).filter(|entry| {
        // The folder itself.
        !entry.as_ref().is_ok_and(|entry| entry.depth() == 0)
    })
}

/// Where today's files are in a folder that is mounted so: in a folder beside them, and each of them has a link of its name.
fn mounted(folder: &Path) -> Option<PathBuf> {
    let to = std::fs::read_link(folder.join(MOUNTED)).ok()?;
    let is_name = to.file_name() == Some(to.as_os_str()) && to.as_os_str().as_bytes().starts_with(b"..");
    let aside = folder.join(&to);
    if !is_name || !aside.symlink_metadata().is_ok_and(|aside| aside.is_dir()) {
        return None;
    }
    let has_link = |file: std::io::Result<std::fs::DirEntry>| {
        file.is_ok_and(|file| {
            let name = file.file_name();
            folder.join(&name).read_link().is_ok_and(|to| to == Path::new(MOUNTED).join(name))
        })
    };
    std::fs::read_dir(&aside).ok()?.all(has_link).then_some(aside)
}

/// Whether a link leads to what is mounted beside it.
fn is_mounted(link: &Path) -> bool {
    let mounted = link.parent().and_then(mounted).and_then(|mounted| mounted.canonicalize().ok());
    mounted
        .zip(link.canonicalize().ok())
        .is_some_and(|(mounted, to)| to != mounted && to.starts_with(mounted))
}

impl Found {
    fn add(&mut self, entry: walkdir::Result<DirEntry>, folder: &Path, prefix: &[u8]) {
        match entry {
            Ok(entry) if entry.file_type().is_dir() => {}
            Ok(entry) if entry.path_is_symlink() => self.skip(entry.path(), Reason::Symlink),
            Ok(entry) => self.add_file(entry.path(), entry.metadata().ok(), folder, prefix),
            Err(error) => {
                let reason = error.io_error().map_or(Reason::NotRegular, Reason::unreadable);
                self.skip(error.path().unwrap_or(folder), reason);
            }
        }
    }

    fn add_file(&mut self, path: &Path, metadata: Option<Metadata>, folder: &Path, prefix: &[u8]) {
        if !metadata.as_ref().is_none_or(Metadata::is_file) {
            return self.skip(path, Reason::NotRegular);
        }
        let relative = path.strip_prefix(folder).unwrap_or(path);
        match Key::new([prefix, relative.as_os_str().as_bytes()].concat()) {
            Ok(key) => {
                let bytes = metadata.map_or(0, |metadata| metadata.len());
                self.files.push(ToWrite { path: path.to_path_buf(), key, bytes });
            }
            Err(_) => self.skip(path, Reason::KeyTooLong),
        }
    }

    fn skip(&mut self, path: &Path, reason: Reason) {
        self.skipped.push(Skipped { path: path.to_path_buf(), reason });
    }
}

/// The path as it is shown, without bytes that could steer a terminal.
pub(crate) fn shown(path: &Path) -> String {
    match path.to_str() {
        Some(text) => super::super::output::sanitize(text),
        None => keys::shown(path.as_os_str().as_bytes()),
    }
}

// Writing one file: read it whole, write it, and try again while the node asks for patience.

/// Waits between attempts, some 30 s in all: longer than a node that starts or joins takes for most data.
const WAITS_MS: [u64; 10] = [100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000, 7_000, 7_000];

/// Where files are written to.
pub(crate) trait Target {
    /// Writes one value.
    async fn put(&self, file: &ToWrite, value: Bytes, content_type: &str) -> Result<(), PutError>;

    /// Whether the file's key has just this value. To write it again would be news to all who watch.
    async fn has(&self, file: &ToWrite, value: &Bytes, content_type: &str) -> bool;
}

/// Why a value was not written.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PutError {
    /// The node cannot now (503, or nobody answers): worth another attempt.
    NotNow(String),
    /// Larger than the cluster's limit.
    TooLarge,
    /// It will not do better next time.
    Failed(String),
}

/// What became of one file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// Written, with this many bytes.
    Written(u64),
    /// There already, with this many bytes.
    There(u64),
    /// Left out.
    Skipped(Reason),
    /// Not written although it should have been.
    Failed(String),
}

/// Writes one file.
pub(crate) async fn write(target: &impl Target, file: &ToWrite) -> Outcome {
    let value = match read(&file.path) {
        Ok(Some(value)) => value,
        Ok(None) => return Outcome::Skipped(Reason::TooLarge),
        Err(error) => return Outcome::Skipped(Reason::unreadable(&error)),
    };
    let bytes = value.len() as u64;
    let content_type = import::content_type(&file.path);
    if target.has(file, &value, content_type).await {
        return Outcome::There(bytes);
    }
    let mut waits = WAITS_MS.iter();
    loop {
        match target.put(file, value.clone(), content_type).await {
            Ok(()) => return Outcome::Written(bytes),
            Err(PutError::TooLarge) => return Outcome::Skipped(Reason::TooLarge),
            Err(PutError::Failed(why)) => return Outcome::Failed(why),
            Err(PutError::NotNow(why)) => match waits.next() {
                Some(wait) => tokio::time::sleep(Duration::from_millis(*wait)).await,
                None => return Outcome::Failed(why),
            },
        }
    }
}

/// The file's bytes; `None` when there are more than any cluster takes. The limit holds while reading, since
/// a file may grow and some (in /proc) do not tell their size.
fn read(path: &Path) -> io::Result<Option<Bytes>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(VALUE_BYTES_LIMIT + 1).read_to_end(&mut bytes)?;
    Ok(Some(bytes).filter(|bytes| bytes.len() as u64 <= VALUE_BYTES_LIMIT).map(Bytes::from))
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::fs;
    use std::sync::Mutex;

    use model::Key;

    use super::*;

    #[test]
    fn paths_become_keys_byte_for_byte() {
        let home = tempfile::tempdir().unwrap();
        fs::create_dir_all(home.path().join("b/deep")).unwrap();
        fs::write(home.path().join("a%2F.txt"), "1").unwrap();
        fs::write(home.path().join("b/deep/c d"), "22").unwrap();
        fs::write(home.path().join("b").join(OsStr::from_bytes(b"\xff")), "").unwrap();
        let found = walk(home.path(), b"etc/").unwrap();
        let keys: Vec<&[u8]> = found.files.iter().map(|file| file.key.as_bytes()).collect();
        assert_eq!(keys, [b"etc/a%2F.txt".as_slice(), b"etc/b/deep/c d", b"etc/b/\xff"]);
        assert_eq!(found.files[1].bytes, 2);
        assert!(found.skipped.is_empty());
    }

    #[test]
    fn what_is_no_file_is_skipped_with_its_reason() {
        let home = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/etc", home.path().join("link")).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(home.path().join("socket")).unwrap();
        fs::write(home.path().join("long"), "x").unwrap();
        let found = walk(home.path(), &[b'p'; 1021]).unwrap();
        assert!(found.files.is_empty());
        let reasons: Vec<&Reason> = found.skipped.iter().map(|skipped| &skipped.reason).collect();
        assert_eq!(reasons, [&Reason::Symlink, &Reason::KeyTooLong, &Reason::NotRegular]);
    }

    /// As `kubelet` writes a ConfigMap with `app.toml` and `more/b.toml`.
    #[test]
    fn files_of_a_mounted_folder_have_their_plain_names_and_come_once() {
        let (home, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let at = |path: &str| home.path().join(path);
        fs::create_dir_all(at("cm/..2026_01_02/more")).unwrap();
        fs::write(at("cm/..2026_01_02/app.toml"), "x=1").unwrap();
        fs::write(at("cm/..2026_01_02/more/b.toml"), "").unwrap();
        fs::write(outside.path().join("secret"), "").unwrap();
        for (to, link) in [
            ("..2026_01_02", "cm/..data"),
            ("..data/app.toml", "cm/app.toml"),
            ("..data/more", "cm/more"),
            (outside.path().to_str().unwrap(), "cm/out"),
        ] {
            std::os::unix::fs::symlink(to, at(link)).unwrap();
        }
        // Without that link the name is one like others.
        fs::create_dir_all(at("..own")).unwrap();
        fs::write(at("..own/c"), "").unwrap();
        let found = walk(home.path(), b"").unwrap();
        let keys: Vec<String> = found.files.iter().map(|file| file.key.to_percent()).collect();
        assert_eq!(keys, ["..own/c", "cm/app.toml", "cm/more/b.toml"]);
        assert_eq!(found.files[1].bytes, 3);
        let skipped: Vec<_> = found.skipped.iter().map(|one| (one.path.clone(), &one.reason)).collect();
        assert_eq!(skipped, [(at("cm/out"), &Reason::Symlink)]);
        // One that leads out of the folder mounts nothing, by whatever way.
        std::os::unix::fs::symlink(outside.path(), at("cm/..out")).unwrap();
        std::os::unix::fs::symlink("..data/secret", at("cm/secret")).unwrap();
        let keys = |folder: &Path| -> Vec<String> {
            walk(folder, b"").unwrap().files.iter().map(|file| file.key.to_percent()).collect()
        };
        for out in [outside.path(), Path::new("..out")] {
            fs::remove_file(at("cm/..data")).unwrap();
            std::os::unix::fs::symlink(out, at("cm/..data")).unwrap();
            assert_eq!(keys(&at("cm")), ["..2026_01_02/app.toml", "..2026_01_02/more/b.toml"]);
        }
        // Nor does a folder of which some files have no link: nothing is left out without a word.
        fs::remove_file(at("cm/..data")).unwrap();
        std::os::unix::fs::symlink("..2026_01_02", at("cm/..data")).unwrap();
        fs::write(at("cm/..notes"), "").unwrap();
        assert_eq!(keys(&at("cm")), ["..notes", "app.toml", "more/b.toml"]);
        fs::write(at("cm/..2026_01_02/alone"), "").unwrap();
        assert_eq!(keys(&at("cm")).len(), 4);
    }

    #[test]
    fn a_folder_that_is_none_is_refused() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join("file");
        fs::write(&file, "x").unwrap();
        assert!(walk(&file, b"").unwrap_err().message().unwrap().contains("mangrove put"));
        assert_eq!(walk(&home.path().join("none"), b"").unwrap_err().exit_code(), 2);
    }

    /// Answers with what was put there beforehand, then with success.
    struct Scripted(Mutex<Vec<PutError>>);

    impl Target for Scripted {
        async fn put(&self, _file: &ToWrite, _value: Bytes, _content_type: &str) -> Result<(), PutError> {
            self.0.lock().unwrap().pop().map_or(Ok(()), Err)
        }

        async fn has(&self, _file: &ToWrite, _value: &Bytes, _content_type: &str) -> bool {
            false
        }
    }

    async fn write_with(answers: Vec<PutError>) -> Outcome {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        io::Write::write_all(&mut file, b"value").unwrap();
        let file = ToWrite { path: file.path().to_path_buf(), key: Key::new("k").unwrap(), bytes: 5 };
        write(&Scripted(Mutex::new(answers)), &file).await
    }

    #[tokio::test]
    async fn a_node_that_asks_for_patience_gets_it() {
        let not_now = || PutError::NotNow("not joined yet".into());
        assert_eq!(write_with(vec![not_now(), not_now()]).await, Outcome::Written(5));
    }

    #[tokio::test]
    async fn limits_skip_and_refusals_fail() {
        assert_eq!(write_with(vec![PutError::TooLarge]).await, Outcome::Skipped(Reason::TooLarge));
        let failed = PutError::Failed("409".into());
        assert_eq!(write_with(vec![failed]).await, Outcome::Failed("409".into()));
    }

    #[tokio::test]
    async fn a_file_that_is_gone_or_too_large_is_skipped() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("large");
        let file = ToWrite { path: path.clone(), key: Key::new("k").unwrap(), bytes: 0 };
        let target = Scripted(Mutex::new(Vec::new()));
        let gone = Reason::Unreadable("it was removed meanwhile".into());
        assert_eq!(write(&target, &file).await, Outcome::Skipped(gone));
        File::create(&path).unwrap().set_len(VALUE_BYTES_LIMIT + 1).unwrap();
        assert_eq!(write(&target, &file).await, Outcome::Skipped(Reason::TooLarge));
    }
}
