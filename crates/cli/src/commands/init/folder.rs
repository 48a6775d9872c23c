//! Reads the cluster's folder, and collects the changes to it, so that nothing is written before all checks have passed.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use command::output_file::start_replacement;
use settings::read_small_file;

pub(super) const CLIENT_ENV: &str = "client.env";
pub(super) const SETTINGS: &str = "mangrove.toml";

/// The systemd unit expects a member's folder here.
pub(super) const INSTALLED_FOLDER: &str = "/etc/mangrove/node";

pub(super) const PRIVATE: u32 = 0o600;
pub(super) const PUBLIC: u32 = 0o644;

struct PendingFile {
    path: PathBuf,
    text: String,
    mode: u32,
    may_replace: bool,
}

pub(super) struct Folder<'a> {
    pub path: &'a Path,
    pending: Vec<PendingFile>,
}

impl<'a> Folder<'a> {
    pub fn new(path: &'a Path) -> Self {
        Self { path, pending: Vec::new() }
    }

    /// Returns the names of the subfolders that are not hidden.
    pub fn subfolders(&self) -> Result<Vec<String>, String> {
        let entries = match self.path.read_dir().and_then(Iterator::collect::<io::Result<Vec<_>>>) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            result => result.map_err(|error| format!("{} cannot be read: {error}", self.path.display()))?,
        };
        let names = entries.iter().filter_map(|entry| entry.file_name().into_string().ok());
        Ok(names.filter(|name| !name.starts_with('.') && self.path.join(name).is_dir()).collect())
    }

    /// Returns the text of a file, or `None` if it does not exist.
    pub fn read(&self, name: &str) -> Result<Option<String>, String> {
        let path = self.path.join(name);
        if path.symlink_metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Ok(None);
        }
        let decode = |bytes: Vec<u8>| model::text::decode_text(bytes).map_err(|error| error.to_string());
        let text = read_small_file(&path).and_then(decode);
        text.map(Some).map_err(|reason| self.describe(name, &format!("cannot be read: {reason}")))
    }

    pub fn describe(&self, name: &str, problem: &str) -> String {
        format!("{} {problem}", self.path.join(name).display())
    }

    /// Plans a new file. If another process creates it first, the commit fails.
    pub fn create(&mut self, name: &str, text: String, mode: u32) {
        self.pending.push(PendingFile { path: self.path.join(name), text, mode, may_replace: false });
    }

    /// Plans to create or replace a file, unless it already has this text.
    pub fn update(&mut self, name: &str, text: String, mode: u32) -> Result<(), String> {
        if self.read(name)?.as_ref() != Some(&text) {
            self.pending.push(PendingFile { path: self.path.join(name), text, mode, may_replace: true });
        }
        Ok(())
    }

    /// Writes the files in the planned order, each atomically.
    pub fn commit(self) -> Result<(), String> {
        for PendingFile { path, text, mode, may_replace } in self.pending {
            let write = || -> io::Result<()> {
                path.parent().map_or(Ok(()), files::create_dir_durably)?;
                let mut file =
                    start_replacement(&path.canonicalize().unwrap_or_else(|_| path.clone()), mode)?;
                file.write_all(text.as_bytes())?;
                file.commit(may_replace)
            };
            write().map_err(|error| format!("{} cannot be written: {error}", path.display()))?;
        }
        Ok(())
    }
}
