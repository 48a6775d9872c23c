//! Scans a directory tree and imports its files. Each key is the prefix followed by the raw bytes of the
//! file's relative path.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use command::error::CliError;
use model::Key;
use settings::VALUE_BYTES_LIMIT;
use walkdir::{DirEntry, Metadata, WalkDir};

use super::exclude::{Exclusion, is_excluded};
use crate::formats::content_type::guess_content_type;
use crate::transfer::skipped::{SkipReason, SkippedPath};

/// The symbolic link through which Kubernetes publishes the files of a mounted ConfigMap or Secret.
///
/// The link points to a directory with the current files (`..data` -> `..2026_01_02`). Each visible file name
/// is another link that goes through it (`app.toml` -> `..data/app.toml`). `..data` and its target are
/// internal entries of the volume.
const KUBERNETES_DATA_LINK: &str = "..data";

/// A file to import.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SourceFile {
    pub(crate) path: PathBuf,
    pub(crate) key: Key,
    /// The size of the file at the time of the scan.
    pub(crate) size_bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct DirectoryScan {
    pub(crate) files: Vec<SourceFile>,
    pub(crate) skipped: Vec<SkippedPath>,
}

/// Walks `directory` in name order.
///
/// The scan skips symbolic links, so it stays inside the directory and reads each file once. The links of a
/// Kubernetes volume are an exception, because they are the only visible names of the volume's files.
pub(crate) fn scan_directory(
    directory: &Path,
    prefix: &[u8],
    exclusions: &[Exclusion],
) -> Result<DirectoryScan, CliError> {
    let import_error = |error: &dyn std::fmt::Display| {
        CliError::Refused(format!("{} cannot be imported: {error}", directory.display()))
    };
    if !std::fs::metadata(directory).map_err(|error| import_error(&error))?.is_dir() {
        return Err(import_error(
            &"it is not a directory; write a single file with mangrove put KEY --file FILE",
        ));
    }
    // An unreadable root directory is an error. An unreadable subdirectory is only skipped.
    std::fs::read_dir(directory).map_err(|error| import_error(&error))?;
    let mut scan = DirectoryScan::default();
    let is_included = |entry: &DirEntry| {
        let path = entry.path();
        exclusions.is_empty()
            || !is_excluded(exclusions, path.strip_prefix(directory).unwrap_or(path), path.is_dir())
    };
    for entry in walk_entries(directory, is_included) {
        match entry {
            Ok(link) if link.path_is_symlink() && is_kubernetes_link(link.path()) => {
                if link.path().is_dir() {
                    walk_entries(link.path(), is_included)
                        .for_each(|entry| scan.add_entry(entry, directory, prefix));
                } else {
                    scan.add_file(link.path(), walkdir::metadata(link.path()).ok(), directory, prefix);
                }
            }
            entry => scan.add_entry(entry, directory, prefix),
        }
    }
    Ok(scan)
}

/// Returns the included entries under `directory`, except for the internal entries of a Kubernetes volume.
fn walk_entries(
    directory: &Path,
    is_included: impl Fn(&DirEntry) -> bool,
) -> impl Iterator<Item = Result<DirEntry, walkdir::Error>> {
    let is_visible = move |entry: &DirEntry| {
        let has_internal_prefix = entry.depth() > 0 && entry.file_name().as_bytes().starts_with(b"..");
        let files_dir = entry.path().parent().filter(|_| has_internal_prefix).and_then(kubernetes_files_dir);
        is_included(entry)
            && files_dir.is_none_or(|dir| entry.path() != dir && entry.file_name() != KUBERNETES_DATA_LINK)
    };
    WalkDir::new(directory).sort_by_file_name().into_iter().filter_entry(is_visible).filter(|entry| {
        // Skip the root directory itself.
        !entry.as_ref().is_ok_and(|entry| entry.depth() == 0)
    })
}

/// If `directory` is a Kubernetes volume, returns the subdirectory with its current files.
///
/// A directory counts as a volume only if `..data` points to a direct subdirectory whose name starts with two
/// dots, and each file in that subdirectory has a visible link.
fn kubernetes_files_dir(directory: &Path) -> Option<PathBuf> {
    let link_target = std::fs::read_link(directory.join(KUBERNETES_DATA_LINK)).ok()?;
    let is_internal_entry_name = link_target.file_name() == Some(link_target.as_os_str())
        && link_target.as_os_str().as_bytes().starts_with(b"..");
    let files_dir = directory.join(&link_target);
    if !is_internal_entry_name || !files_dir.symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
        return None;
    }
    let has_link = |file: std::io::Result<std::fs::DirEntry>| {
        file.is_ok_and(|file| {
            let name = file.file_name();
            directory
                .join(&name)
                .read_link()
                .is_ok_and(|link_target| link_target == Path::new(KUBERNETES_DATA_LINK).join(name))
        })
    };
    std::fs::read_dir(&files_dir).ok()?.all(has_link).then_some(files_dir)
}

/// Returns whether `link` is in a Kubernetes volume and points to one of the volume's current files or
/// subdirectories.
fn is_kubernetes_link(link: &Path) -> bool {
    let files_dir = link.parent().and_then(kubernetes_files_dir).and_then(|dir| dir.canonicalize().ok());
    files_dir
        .zip(link.canonicalize().ok())
        .is_some_and(|(dir, link_target)| link_target != dir && link_target.starts_with(dir))
}

impl DirectoryScan {
    fn add_entry(&mut self, entry: Result<DirEntry, walkdir::Error>, directory: &Path, prefix: &[u8]) {
        match entry {
            Ok(entry) if entry.file_type().is_dir() => {}
            Ok(entry) if entry.path_is_symlink() => self.skip(entry.path(), SkipReason::Symlink),
            Ok(entry) => self.add_file(entry.path(), entry.metadata().ok(), directory, prefix),
            Err(error) => {
                let reason = error.io_error().map_or(SkipReason::NotRegularFile, SkipReason::from_io_error);
                self.skip(error.path().unwrap_or(directory), reason);
            }
        }
    }

    fn add_file(&mut self, path: &Path, metadata: Option<Metadata>, directory: &Path, prefix: &[u8]) {
        if metadata.as_ref().is_some_and(|metadata| !metadata.is_file()) {
            return self.skip(path, SkipReason::NotRegularFile);
        }
        let relative = path.strip_prefix(directory).unwrap_or(path);
        match Key::new([prefix, relative.as_os_str().as_bytes()].concat()) {
            Ok(key) => {
                let size_bytes = metadata.map_or(0, |metadata| metadata.len());
                self.files.push(SourceFile { path: path.to_path_buf(), key, size_bytes });
            }
            Err(_) => self.skip(path, SkipReason::KeyTooLong),
        }
    }

    fn skip(&mut self, path: &Path, reason: SkipReason) {
        self.skipped.push(SkippedPath { path: path.to_path_buf(), reason });
    }
}

/// The delays between attempts to write a file. They add up to about 30 s. That is enough time for a node
/// with a typical amount of data to start or join.
const RETRY_DELAYS_MS: [u64; 10] = [100, 200, 400, 800, 1_600, 3_200, 5_000, 5_000, 7_000, 7_000];

/// The destination of an import. Tests substitute a fake.
pub(crate) trait ImportTarget {
    async fn put(&self, file: &SourceFile, value: Bytes, content_type: &str) -> Result<(), PutError>;

    /// Returns whether the file's key already has exactly this value. Writing it again would send a spurious
    /// event to watchers.
    async fn has_value(&self, file: &SourceFile, value: &Bytes, content_type: &str) -> bool;
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum PutError {
    /// The node is unreachable or responded with 503.
    Retryable(String),
    /// The value exceeds the cluster's size limit.
    TooLarge,
    /// The key holds a lock.
    Lock,
    /// A permanent failure.
    Failed(String),
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum FileOutcome {
    /// The file was written. Contains its size in bytes.
    Written(u64),
    /// The key already had this content. Contains its size in bytes.
    Unchanged(u64),
    Skipped(SkipReason),
    Failed(String),
}

/// Reads one file and writes it to `target`, retrying while the node is unavailable.
pub(crate) async fn import_file(target: &impl ImportTarget, file: &SourceFile) -> FileOutcome {
    let value = match read_value(&file.path) {
        Ok(Some(value)) => value,
        Ok(None) => return FileOutcome::Skipped(SkipReason::TooLarge),
        Err(error) => return FileOutcome::Skipped(SkipReason::from_io_error(&error)),
    };
    let size_bytes = value.len() as u64;
    let content_type = guess_content_type(&file.path);
    if target.has_value(file, &value, content_type).await {
        return FileOutcome::Unchanged(size_bytes);
    }
    let mut delays = RETRY_DELAYS_MS.iter();
    loop {
        match target.put(file, value.clone(), content_type).await {
            Ok(()) => return FileOutcome::Written(size_bytes),
            Err(PutError::TooLarge) => return FileOutcome::Skipped(SkipReason::TooLarge),
            Err(PutError::Lock) => return FileOutcome::Skipped(SkipReason::Lock),
            Err(PutError::Failed(reason)) => return FileOutcome::Failed(reason),
            Err(PutError::Retryable(reason)) => match delays.next() {
                Some(delay) => tokio::time::sleep(Duration::from_millis(*delay)).await,
                None => return FileOutcome::Failed(reason),
            },
        }
    }
}

/// Reads a file, or returns `None` if it exceeds the largest value size that any cluster accepts. The limit
/// is enforced while reading, because a file may grow and some files (in /proc) do not report their size.
fn read_value(path: &Path) -> io::Result<Option<Bytes>> {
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
    #[cfg_attr(not(target_os = "linux"), ignore = "needs file names that are not UTF-8")]
    fn maps_paths_to_keys_byte_for_byte() {
        let temp_dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(temp_dir.path().join("b/deep")).unwrap();
        fs::write(temp_dir.path().join("a%2F.txt"), "1").unwrap();
        fs::write(temp_dir.path().join("b/deep/c d"), "22").unwrap();
        fs::write(temp_dir.path().join("b").join(OsStr::from_bytes(b"\xff")), "").unwrap();
        let scan = scan_directory(temp_dir.path(), b"etc/", &[]).unwrap();
        let keys: Vec<&[u8]> = scan.files.iter().map(|file| file.key.as_bytes()).collect();
        assert_eq!(keys, [b"etc/a%2F.txt".as_slice(), b"etc/b/deep/c d", b"etc/b/\xff"]);
        assert_eq!(scan.files[1].size_bytes, 2);
        assert!(scan.skipped.is_empty());
    }

    #[test]
    fn reports_reason_for_each_skipped_file() {
        let temp_dir = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/etc", temp_dir.path().join("link")).unwrap();
        let _socket = std::os::unix::net::UnixListener::bind(temp_dir.path().join("socket")).unwrap();
        fs::write(temp_dir.path().join("long"), "x").unwrap();
        let scan = scan_directory(temp_dir.path(), &[b'p'; 1021], &[]).unwrap();
        assert!(scan.files.is_empty());
        let reasons: Vec<&SkipReason> = scan.skipped.iter().map(|skipped| &skipped.reason).collect();
        assert_eq!(reasons, [&SkipReason::Symlink, &SkipReason::KeyTooLong, &SkipReason::NotRegularFile]);
    }

    /// Reproduces the layout that `kubelet` creates for a ConfigMap with `app.toml` and `more/b.toml`.
    #[test]
    fn imports_each_file_of_kubernetes_volume_once_under_its_visible_name() {
        let (temp_dir, outside) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let path_to = |path: &str| temp_dir.path().join(path);
        fs::create_dir_all(path_to("cm/..2026_01_02/more")).unwrap();
        fs::write(path_to("cm/..2026_01_02/app.toml"), "x=1").unwrap();
        fs::write(path_to("cm/..2026_01_02/more/b.toml"), "").unwrap();
        fs::write(outside.path().join("secret"), "").unwrap();
        for (link_target, link) in [
            ("..2026_01_02", "cm/..data"),
            ("..data/app.toml", "cm/app.toml"),
            ("..data/more", "cm/more"),
            (outside.path().to_str().unwrap(), "cm/out"),
        ] {
            std::os::unix::fs::symlink(link_target, path_to(link)).unwrap();
        }
        // Without a `..data` link, a name that starts with two dots is not special.
        fs::create_dir_all(path_to("..own")).unwrap();
        fs::write(path_to("..own/c"), "").unwrap();
        let scan = scan_directory(temp_dir.path(), b"", &[]).unwrap();
        let keys: Vec<String> = scan.files.iter().map(|file| file.key.to_percent()).collect();
        assert_eq!(keys, ["..own/c", "cm/app.toml", "cm/more/b.toml"]);
        assert_eq!(scan.files[1].size_bytes, 3);
        let skipped: Vec<_> = scan.skipped.iter().map(|item| (item.path.clone(), &item.reason)).collect();
        assert_eq!(skipped, [(path_to("cm/out"), &SkipReason::Symlink)]);
        // If `..data` points outside `cm`, directly or through another link, `cm` is not treated as a volume.
        std::os::unix::fs::symlink(outside.path(), path_to("cm/..out")).unwrap();
        std::os::unix::fs::symlink("..data/secret", path_to("cm/secret")).unwrap();
        let scan_keys = |directory: &Path| -> Vec<String> {
            scan_directory(directory, b"", &[])
                .unwrap()
                .files
                .iter()
                .map(|file| file.key.to_percent())
                .collect()
        };
        for outside_target in [outside.path(), Path::new("..out")] {
            fs::remove_file(path_to("cm/..data")).unwrap();
            std::os::unix::fs::symlink(outside_target, path_to("cm/..data")).unwrap();
            assert_eq!(scan_keys(&path_to("cm")), ["..2026_01_02/app.toml", "..2026_01_02/more/b.toml"]);
        }
        // If a data file has no visible link, `cm` is not treated as a volume either, so that the file is not
        // silently omitted.
        fs::remove_file(path_to("cm/..data")).unwrap();
        std::os::unix::fs::symlink("..2026_01_02", path_to("cm/..data")).unwrap();
        fs::write(path_to("cm/..notes"), "").unwrap();
        assert_eq!(scan_keys(&path_to("cm")), ["..notes", "app.toml", "more/b.toml"]);
        fs::write(path_to("cm/..2026_01_02/alone"), "").unwrap();
        assert_eq!(scan_keys(&path_to("cm")).len(), 4);
    }

    #[test]
    fn rejects_path_that_is_not_a_directory() {
        let temp_dir = tempfile::tempdir().unwrap();
        let file = temp_dir.path().join("file");
        fs::write(&file, "x").unwrap();
        assert!(scan_directory(&file, b"", &[]).unwrap_err().message().unwrap().contains("mangrove put"));
        assert_eq!(scan_directory(&temp_dir.path().join("none"), b"", &[]).unwrap_err().exit_code(), 2);
    }

    /// A target whose `put` pops and returns one error per call, and succeeds once none are left.
    struct ScriptedTarget(Mutex<Vec<PutError>>);

    impl ImportTarget for ScriptedTarget {
        async fn put(&self, _file: &SourceFile, _value: Bytes, _content_type: &str) -> Result<(), PutError> {
            self.0.lock().unwrap().pop().map_or(Ok(()), Err)
        }

        async fn has_value(&self, _file: &SourceFile, _value: &Bytes, _content_type: &str) -> bool {
            false
        }
    }

    async fn import_with_errors(errors: Vec<PutError>) -> FileOutcome {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        io::Write::write_all(&mut file, b"value").unwrap();
        let file = SourceFile { path: file.path().to_path_buf(), key: Key::new("k").unwrap(), size_bytes: 5 };
        import_file(&ScriptedTarget(Mutex::new(errors)), &file).await
    }

    #[tokio::test]
    async fn retries_while_node_is_unavailable() {
        let retryable = || PutError::Retryable("not joined yet".into());
        assert_eq!(import_with_errors(vec![retryable(), retryable()]).await, FileOutcome::Written(5));
    }

    #[tokio::test]
    async fn skips_oversized_value_and_fails_on_rejection() {
        assert_eq!(
            import_with_errors(vec![PutError::TooLarge]).await,
            FileOutcome::Skipped(SkipReason::TooLarge)
        );
        let failed = PutError::Failed("409".into());
        assert_eq!(import_with_errors(vec![failed]).await, FileOutcome::Failed("409".into()));
    }

    #[tokio::test]
    async fn skips_missing_or_oversized_file() {
        let temp_dir = tempfile::tempdir().unwrap();
        let path = temp_dir.path().join("large");
        let file = SourceFile { path: path.clone(), key: Key::new("k").unwrap(), size_bytes: 0 };
        let target = ScriptedTarget(Mutex::new(Vec::new()));
        let removed = SkipReason::Unreadable("it was removed during the import".into());
        assert_eq!(import_file(&target, &file).await, FileOutcome::Skipped(removed));
        File::create(&path).unwrap().set_len(VALUE_BYTES_LIMIT + 1).unwrap();
        assert_eq!(import_file(&target, &file).await, FileOutcome::Skipped(SkipReason::TooLarge));
    }
}
