//! The *archive* of a revision: a tar file compressed with Zstandard, which is stored in *parts*.
//!
//! An archive is untrusted. It may contain only regular files, in the ascending order of their paths. The hash covers
//! the files and not the archive, so it does not depend on a library, and it also verifies an unpacked directory.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Read, Write};

use blake3::{Hash, Hasher};
use serde::{Deserialize, Serialize};
use tar::{EntryType, Header};

/// A download resumes at the start of a part, so small parts let it advance over a link that keeps breaking.
pub const PART_BYTES: usize = 64 << 10;
pub const PARTS_MAX: usize = 128;
pub const UNPACKED_BYTES_MAX: u64 = 256 << 20;
/// The maximum number of files, and that of directories.
pub const FILES_MAX: usize = 10_000;
const PATH_BYTES_MAX: usize = 512;
/// This file of a revision lists its *private* files, which only the agent's user may read, with one path on each line.
/// As an ordinary file, it is covered by the hash and the signature, and agents of every version accept it.
pub const PRIVATE_LIST: &str = ".bundleprivate";
const FAST_LEVEL: i32 = 3;
/// This level is several times slower, so it is used only if the archive does not fit otherwise.
const STRONG_LEVEL: i32 = 9;
/// BLAKE3 hashes several chunks in parallel only if it gets them at once.
const HASH_BUFFER_BYTES: usize = 256 << 10;
/// The decoder needs a buffer of two to the power of this.
const WINDOW_LOG: u32 = 21;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct File {
    pub bytes: Vec<u8>,
    pub is_executable: bool,
}

/// The files of a revision, by relative path.
pub type Files = BTreeMap<String, File>;

/// Identifies the files of a revision.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Content {
    #[serde(with = "api::text")]
    pub hash: Hash,
    /// The total size of the files.
    pub bytes: u64,
    pub parts: usize,
}

#[derive(Debug, Clone)]
pub struct Archive {
    pub content: Content,
    pub bytes: Vec<u8>,
}

/// Checks the paths and the limits of a series of files, and hashes them.
pub struct FileChecker {
    hasher: BufWriter<Hasher>,
    files: BTreeSet<String>,
    directories: BTreeSet<String>,
    bytes: u64,
}

impl Default for FileChecker {
    fn default() -> Self {
        let hasher = BufWriter::with_capacity(HASH_BUFFER_BYTES, Hasher::new());
        Self { hasher, files: BTreeSet::new(), directories: BTreeSet::new(), bytes: 0 }
    }
}

impl FileChecker {
    /// Checks the next file, and returns the hasher to which the caller must write its bytes.
    pub fn add(&mut self, path: &str, is_executable: bool, size: u64) -> io::Result<&mut BufWriter<Hasher>> {
        let require = |condition: bool, problem: &str| match condition {
            true => Ok(()),
            false => Err(io::Error::other(format!("{path:?} {problem}"))),
        };
        // An agent reserves the names that start with two dots.
        let is_plain = |name: &str| !matches!(name, "" | ".") && !name.starts_with("..");
        require(
            path.split('/').all(is_plain),
            "is not a plain relative path, or has a name that starts with '..'",
        )?;
        require(!path.contains(char::is_control), "contains a control character")?;
        require(path.len() <= PATH_BYTES_MAX, "exceeds the limit of 512 bytes for a path")?;
        require(self.files.last().is_none_or(|last| last.as_str() < path), "is repeated or out of order")?;
        for parent in path.match_indices('/').filter_map(|(end, _)| path.get(..end)) {
            require(!self.files.contains(parent), "is below a file")?;
            self.directories.insert(parent.to_owned());
        }
        self.files.insert(path.to_owned());
        self.bytes = self.bytes.saturating_add(size);
        require(self.files.len() <= FILES_MAX, "exceeds the limit of 10,000 files")?;
        require(self.directories.len() <= FILES_MAX, "exceeds the limit of 10,000 directories")?;
        require(self.bytes <= UNPACKED_BYTES_MAX, "exceeds the limit of 256 MiB for all files")?;
        for field in [path.as_bytes(), &[0, is_executable.into()], &size.to_be_bytes()] {
            self.hasher.write_all(field)?;
        }
        Ok(&mut self.hasher)
    }

    pub fn finish(&mut self) -> io::Result<Hash> {
        if self.files.is_empty() {
            return Err(io::Error::other("it has no files"));
        }
        self.hasher.flush()?;
        Ok(self.hasher.get_ref().finalize())
    }
}

/// Reads a file with one path on each line, such as a [`PRIVATE_LIST`].
pub fn read_path_list(reader: impl Read) -> io::Result<BTreeSet<String>> {
    let mut bytes = Vec::new();
    reader.take((FILES_MAX * (PATH_BYTES_MAX + 2)) as u64).read_to_end(&mut bytes)?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.lines().filter(|line| !line.is_empty()).take(FILES_MAX).map(str::to_owned).collect())
}

/// A buffer that fails as soon as an archive is too large.
struct BoundedBuffer(Vec<u8>);

impl Write for BoundedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > PARTS_MAX * PART_BYTES {
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                "it exceeds the limit of 8 MiB after compression",
            ));
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct HashingReader<'a, R>(R, &'a mut BufWriter<Hasher>);

impl<R: Read> Read for HashingReader<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.0.read(buffer)?;
        self.1.write_all(buffer.split_at(count).0)?;
        Ok(count)
    }
}

/// Builds an archive without holding a file in memory.
pub struct Packer {
    checker: FileChecker,
    builder: tar::Builder<zstd::Encoder<'static, BoundedBuffer>>,
}

impl Packer {
    fn new(level: i32) -> io::Result<Self> {
        let mut encoder = zstd::Encoder::new(BoundedBuffer(Vec::new()), level)?;
        encoder.window_log(WINDOW_LOG)?;
        Ok(Self { checker: FileChecker::default(), builder: tar::Builder::new(encoder) })
    }

    /// `reader` must yield exactly `size` bytes.
    pub fn add(&mut self, path: &str, is_executable: bool, size: u64, reader: impl Read) -> io::Result<()> {
        let reader = HashingReader(reader, self.checker.add(path, is_executable, size)?);
        let mut header = Header::new_gnu();
        header.set_size(size);
        header.set_mode(if is_executable { 0o755 } else { 0o644 });
        self.builder.append_data(&mut header, path, reader)
    }

    fn finish(mut self) -> io::Result<Archive> {
        let BoundedBuffer(bytes) = self.builder.into_inner()?.finish()?;
        let (hash, parts) = (self.checker.finish()?, bytes.len().div_ceil(PART_BYTES));
        Ok(Archive { content: Content { hash, bytes: self.checker.bytes, parts }, bytes })
    }
}

impl Archive {
    /// Packs the files that `add_files` provides. It is called a second time if they need stronger compression.
    pub fn build(add_files: impl Fn(&mut Packer) -> io::Result<()>) -> io::Result<Self> {
        let build_at = |level| {
            let mut packer = Packer::new(level)?;
            add_files(&mut packer)?;
            packer.finish()
        };
        match build_at(FAST_LEVEL) {
            Err(error) if error.kind() == io::ErrorKind::FileTooLarge => build_at(STRONG_LEVEL),
            result => result,
        }
    }

    pub fn pack(files: &Files) -> io::Result<Self> {
        Self::build(|packer| {
            files.iter().try_for_each(|(path, File { bytes, is_executable })| {
                packer.add(path, *is_executable, bytes.len() as u64, bytes.as_slice())
            })
        })
    }

    /// Checks the whole archive against its `content`, without holding a file in memory.
    pub fn verify(self) -> io::Result<VerifiedArchive> {
        let mut checker = FileChecker::default();
        let mut private = BTreeSet::new();
        self.for_each_file(|path, is_executable, size, reader| {
            if size > self.content.bytes.saturating_sub(checker.bytes) {
                return Err(io::Error::other("it is larger than its published size"));
            }
            let hasher = checker.add(path, is_executable, size)?;
            if path == PRIVATE_LIST {
                private = read_path_list(HashingReader(&mut *reader, hasher))?;
            }
            // Without the limit, the copy would zero the whole buffer for each small file.
            io::copy(&mut reader.take(size), hasher).map(drop)
        })?;
        if checker.finish()? != self.content.hash {
            return Err(io::Error::other("its hash differs from the published one"));
        }
        Ok(VerifiedArchive { archive: self, paths: checker.files, private })
    }

    fn for_each_file(
        &self,
        mut visit: impl FnMut(&str, bool, u64, &mut dyn Read) -> io::Result<()>,
    ) -> io::Result<()> {
        let mut decoder = zstd::Decoder::with_buffer(self.bytes.as_slice())?;
        decoder.window_log_max(WINDOW_LOG)?;
        let mut long_name: Option<Vec<u8>> = None;
        // Without `raw`, the library would read an extension header of any size into memory.
        for entry in tar::Archive::new(decoder).entries()?.raw(true) {
            let mut entry = entry?;
            let (kind, size) = (entry.header().entry_type(), entry.size());
            if kind == EntryType::GNULongName && long_name.is_none() && size <= PATH_BYTES_MAX as u64 + 1 {
                let name = long_name.insert(Vec::new());
                entry.read_to_end(name)?;
                name.pop_if(|byte| *byte == 0);
                continue;
            }
            let path = long_name.take().unwrap_or_else(|| entry.path_bytes().into_owned());
            let path = String::from_utf8(path).map_err(|_| io::Error::other("a path is not UTF-8"))?;
            if kind != EntryType::Regular {
                return Err(io::Error::other(format!("{path:?} is not a regular file")));
            }
            visit(&path, entry.header().mode()? & 0o100 != 0, size, &mut entry)?;
        }
        Ok(())
    }
}

/// An archive that has passed all checks. No other can be unpacked.
#[derive(Debug)]
pub struct VerifiedArchive {
    archive: Archive,
    paths: BTreeSet<String>,
    private: BTreeSet<String>,
}

impl VerifiedArchive {
    pub fn archive(&self) -> &Archive {
        &self.archive
    }

    pub fn paths(&self) -> &BTreeSet<String> {
        &self.paths
    }

    /// Returns the paths in the [`PRIVATE_LIST`].
    pub fn private_paths(&self) -> &BTreeSet<String> {
        &self.private
    }

    /// Calls `visit` with the path, the executable bit and the bytes of each file.
    pub fn unpack(
        &self,
        mut visit: impl FnMut(&str, bool, &mut dyn Read) -> io::Result<()>,
    ) -> io::Result<()> {
        self.archive.for_each_file(|path, is_executable, _, reader| visit(path, is_executable, reader))
    }

    pub fn to_files(&self) -> io::Result<Files> {
        let mut files = Files::new();
        self.unpack(|path, is_executable, reader| {
            let file = files.entry(path.to_owned()).or_insert(File { bytes: Vec::new(), is_executable });
            reader.read_to_end(&mut file.bytes).map(drop)
        })?;
        Ok(files)
    }
}
