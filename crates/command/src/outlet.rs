//! Files that commands write: by whatever links their names lead there, into devices and pipes as these are, and of an ordinary
//! file all or nothing.

use std::fs::{File, Metadata, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

/// Links that are followed from a name, as many as Linux follows.
const LINKS_MAX: usize = 40;

/// Where output goes.
pub enum Outlet {
    /// What the command was started with.
    Stdout,
    /// A device or a pipe, or a file that has no name any more: it is written into.
    There(File),
    /// An ordinary file, which has its name once it is whole and on the disk.
    New(NamedTempFile, PathBuf),
}

impl Outlet {
    /// Opens what a path leads to; `-` is stdout. A new file gets this mode, less what the process masks; one that takes another's
    /// place has its.
    pub fn open(path: &Path, mode: u32) -> Result<Self, String> {
        let refused =
            |error: io::Error| format!("{} cannot be written: {error}; name another file", path.display());
        if is_stdout(path) {
            return Ok(Self::Stdout);
        }
        let end = end_of_links(path);
        let write = || OpenOptions::new().write(true).truncate(true).open(path).map(Self::There);
        match path.metadata() {
            Ok(there) if there.is_dir() => Err(format!("{} is a folder: name a file in it", path.display())),
            Ok(there) if !there.is_file() => write().map_err(refused),
            // A link of /proc to an open file may say a name that it has no more.
            Ok(there) if !end.metadata().is_ok_and(|end| is_same(&end, &there)) => write().map_err(refused),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(refused(error)),
            _ => {
                let folder = end.parent().filter(|folder| !folder.as_os_str().is_empty());
                let made = tempfile::Builder::new()
                    .permissions(Permissions::from_mode(mode))
                    .tempfile_in(folder.unwrap_or(Path::new(".")))
                    .map_err(refused)?;
                if let Ok(there) = end.metadata() {
                    made.as_file().set_permissions(there.permissions()).map_err(refused)?;
                }
                Ok(Self::New(made, end))
            }
        }
    }

    /// Writes so many bytes more.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Stdout => {
                let mut stdout = io::stdout().lock();
                stdout.write_all(bytes).and_then(|()| stdout.flush())
            }
            Self::There(file) => file.write_all(bytes),
            Self::New(file, _) => file.write_all(bytes),
        }
    }

    /// Ends it. Unless it `replaces`, an ordinary file that is there stays, and is an error.
    pub fn keep(self, replaces: bool) -> io::Result<()> {
        let Self::New(file, path) = self else { return Ok(()) };
        file.as_file().sync_all()?;
        let kept = if replaces { file.persist(path) } else { file.persist_noclobber(path) };
        kept.map(drop).map_err(|error| error.error)
    }
}

/// Whether a file that is to be written after long work can be, before it. What it holds stays; one that is not there is
/// not left behind.
pub fn writable(path: &Path) -> Result<(), String> {
    if path == Path::new("-") {
        return Err("the chart is not written to stdout: name a file (one of that name is ./-)".to_owned());
    }
    // Behind a link something may not be there yet; a pipe would take this for its end.
    let path = end_of_links(path);
    let there = path.metadata().ok();
    if there.as_ref().is_some_and(|there| !there.is_file() && !there.is_dir()) {
        return Ok(());
    }
    let opened = OpenOptions::new().append(true).create(true).open(&path);
    opened.map_err(|error| format!("it cannot be written: {error}; name another file"))?;
    if there.is_none() {
        let _ = std::fs::remove_file(&path);
    }
    Ok(())
}

/// Whether what stands at a path is gone once it was read.
pub fn is_read_once(path: &Path) -> bool {
    path == Path::new("-") || path.metadata().is_ok_and(|there| !there.is_file() && !there.is_dir())
}

/// Whether a path is `-`, or leads to what stdout is: opened again, a file there would lose what was written to it.
pub fn is_stdout(path: &Path) -> bool {
    let stdout = || File::from(io::stdout().as_fd().try_clone_to_owned().ok()?).metadata().ok();
    path == Path::new("-")
        || path.metadata().ok().zip(stdout()).is_some_and(|(there, stdout)| is_same(&there, &stdout))
}

/// The name at the end of all links, also where nothing has it yet.
fn end_of_links(path: &Path) -> PathBuf {
    let mut end = path.to_owned();
    for _ in 0..LINKS_MAX {
        let Ok(to) = end.read_link() else { break };
        end = end.parent().unwrap_or(Path::new("")).join(to);
    }
    end
}

fn is_same(one: &Metadata, other: &Metadata) -> bool {
    (one.dev(), one.ino()) == (other.dev(), other.ino())
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn to_see_whether_a_file_can_be_written_changes_nothing() {
        let home = tempfile::tempdir().unwrap();
        let at = |name: &str| home.path().join(name);
        std::fs::write(at("there"), "x").unwrap();
        std::os::unix::fs::symlink("new", at("link")).unwrap();
        for name in ["there", "link", "other"] {
            writable(&at(name)).unwrap();
        }
        assert!(writable(home.path()).is_err() && writable(Path::new("-")).is_err());
        assert_eq!(std::fs::read_to_string(at("there")).unwrap(), "x");
        assert!(at("link").is_symlink() && !at("new").exists() && !at("other").exists());
    }

    fn put(path: &Path, text: &str) -> Result<(), String> {
        let mut outlet = Outlet::open(path, 0o600)?;
        outlet.write(text.as_bytes()).unwrap();
        outlet.keep(true).map_err(|error| error.to_string())
    }

    #[test]
    fn a_link_stays_one_and_what_it_leads_to_is_written() {
        let home = tempfile::tempdir().unwrap();
        let at = |name: &str| home.path().join(name);
        fs::create_dir(at("nas")).unwrap();
        fs::write(at("nas/old"), "old").unwrap();
        for (to, link) in
            [("nas/old", "a"), ("a", "b"), ("nas/new", "c"), ("loop", "loop"), ("nas", "folder")]
        {
            symlink(to, at(link)).unwrap();
        }
        put(&at("b"), "one").unwrap();
        put(&at("c"), "two").unwrap();
        assert!(["a", "b", "c"].iter().all(|link| at(link).is_symlink()));
        assert_eq!(["nas/old", "nas/new"].map(|name| fs::read_to_string(at(name)).unwrap()), ["one", "two"]);
        assert!(put(&at("loop"), "").unwrap_err().contains("cannot be written"));
        assert!(put(&at("folder"), "").unwrap_err().contains("is a folder"));
        assert_eq!(fs::read_dir(at("nas")).unwrap().count(), 2, "nothing is left over");
        fs::set_permissions(at("nas/old"), Permissions::from_mode(0o640)).unwrap();
        put(&at("a"), "three").unwrap();
        assert_eq!(at("nas/old").metadata().unwrap().mode() & 0o777, 0o640);
    }

    #[test]
    fn a_file_that_was_removed_while_it_is_open_is_written_into() {
        let home = tempfile::tempdir().unwrap();
        let path = home.path().join("file");
        let open = OpenOptions::new().read(true).write(true).create_new(true).open(&path).unwrap();
        fs::remove_file(&path).unwrap();
        let by_proc = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&open));
        put(Path::new(&by_proc), "text").unwrap();
        assert_eq!(io::read_to_string(open).unwrap(), "text");
        assert_eq!(fs::read_dir(home.path()).unwrap().count(), 0);
    }
}
