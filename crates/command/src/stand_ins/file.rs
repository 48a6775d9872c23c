//! Saves the stand-ins and the known members across restarts.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::StandIns;

const NAME: &str = "endpoints";
const TEMPORARY_NAME: &str = "endpoints.new";
const BYTES_MAX: u64 = 1 << 20;
const DISK_TIMEOUT: Duration = Duration::from_secs(5);

/// The file `endpoints` in the directory of a follower or an agent. It is only a cache, so a damaged one is ignored.
#[derive(Debug)]
pub struct StandInFile {
    directory: PathBuf,
    marker: &'static str,
    /// A disk that hangs must not take more than one thread.
    permit: Arc<Semaphore>,
}

impl StandInFile {
    /// The file is written only while `directory` has a file named `marker`, which shows that its owner has set it up.
    pub fn new(directory: PathBuf, marker: &'static str) -> Self {
        Self { directory, marker, permit: Arc::new(Semaphore::new(1)) }
    }

    /// Returns the saved state if it has the configuration of `initial`, and otherwise `initial`.
    pub async fn load(&self, initial: StandIns) -> StandIns {
        let bytes = self.run_blocking(read).await.unwrap_or_default();
        serde_json::from_slice(&bytes).ok().filter(|saved| initial.can_resume(saved)).unwrap_or(initial)
    }

    /// Writes the file, unless it is up to date.
    ///
    /// # Errors
    /// Returns an error if the disk fails or does not respond.
    pub async fn save(&self, stand_ins: &StandIns) -> io::Result<()> {
        if stand_ins.members.is_empty() {
            return Ok(());
        }
        let bytes = serde_json::to_vec(stand_ins)?;
        let marker = self.marker;
        self.run_blocking(move |directory| {
            if !directory.join(marker).exists() || read(directory).is_ok_and(|saved| saved == bytes) {
                return Ok(());
            }
            let path = directory.join(NAME);
            files::replace(&path, &directory.join(TEMPORARY_NAME), 0o644, |file| file.write_all(&bytes))?
                .sync()
        })
        .await
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let permit = Arc::clone(&self.permit).try_acquire_owned().map_err(|_| io::ErrorKind::TimedOut)?;
        let directory = self.directory.clone();
        let task = spawn_blocking(move || {
            let _permit = permit;
            work(&directory)
        });
        timeout(DISK_TIMEOUT, task).await??
    }
}

fn read(directory: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(directory.join(NAME))?.take(BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}
