//! Executes the agent's actions.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use command::error::CliError;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{Driver, log};
use crate::agent::{Action, Agent, Fault, Hook, Outcome};
use crate::archive::{Archive, Content};
use crate::cli::unusable;
use crate::publisher::Store;
use crate::record::{Revision, RevisionId};
use crate::system::directory::{Directory, is_permanent, is_refusal, progress};
use crate::system::hook::HookCommand;

pub(super) struct Executor<'a> {
    driver: &'a Driver<'a>,
    root: PathBuf,
    directory: Option<Arc<Directory>>,
    /// The result of the last `Prepare`.
    prepared: PathBuf,
    /// The parts of an unfinished download. They stay after a fault of the link or the disk.
    download: Option<(Revision, Vec<Bytes>)>,
}

impl<'a> Executor<'a> {
    pub fn new(driver: &'a Driver<'a>) -> Result<Self, CliError> {
        let root = std::path::absolute(&driver.arguments.dir)
            .map_err(|error| unusable(&driver.arguments.dir, error))?;
        Ok(Self { driver, root, directory: None, prepared: PathBuf::new(), download: None })
    }

    /// Fails only if the agent must exit.
    pub async fn execute(&mut self, action: Action) -> Result<Outcome, CliError> {
        let (done, prepared) = (|()| Outcome::Done, self.prepared.clone());
        let claim = match self.reclaim().await {
            Err(error) if is_refusal(&error) => return Err(unusable(&self.root, error)),
            claim => claim,
        };
        let result = match action {
            // A fault of the disk must not count as the failure of a command.
            Action::Run(hook, id) => Ok(self.run(hook, id).await),
            _ if claim.is_err() => claim.map(done),
            Action::Load => match self.load().await {
                Err(error) if is_permanent(&error) => return Err(unusable(&self.root, error)),
                result => result,
            },
            Action::Save(state) => self.in_directory(|directory| directory.save(state)).await.map(done),
            Action::Prepare { revision, good } => self.prepare(revision, good.map(|good| good.content)).await,
            Action::Switch => self.in_directory(move |directory| directory.switch(&prepared)).await.map(done),
            Action::Verify(revision) => {
                let result = self.in_directory(move |directory| directory.verify(revision.content)).await;
                result.inspect_err(|error| log(&format!("repairing the files: {error}"))).map(done)
            }
        };
        let describe = |error: io::Error| format!("{}: {error}", self.root.display());
        match result {
            Err(error) if self.driver.arguments.once && error.kind() == io::ErrorKind::TimedOut => {
                Err(CliError::Failed(describe(error)))
            }
            result => Ok(result.unwrap_or_else(|error| Outcome::Failed(Fault::Local, describe(error)))),
        }
    }

    async fn reclaim(&self) -> io::Result<()> {
        if self.directory.is_some() && self.in_directory(Directory::reclaim).await? {
            log("the directory was removed, replaced or emptied, so the agent restores it");
            self.driver.update(Agent::handle_lost_directory);
        }
        Ok(())
    }

    /// Runs blocking work on another thread. Work that hangs is reported, but it must end before the next action starts.
    async fn block<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (mut task, limit) = (spawn_blocking(work), self.driver.arguments.timeout);
        let mut last_progress = None;
        while last_progress != Some(progress()) {
            last_progress = Some(progress());
            if let Ok(result) = timeout(limit, &mut task).await {
                return result?;
            }
        }
        let reason = format!("the disk hangs: an operation has taken over {limit:?}");
        self.driver.update(|agent, _| agent.handle_stall(reason.clone()));
        if self.driver.arguments.once {
            Err(io::Error::new(io::ErrorKind::TimedOut, reason))
        } else {
            task.await?
        }
    }

    async fn in_directory<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Directory) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let directory = self.directory.clone().ok_or(io::ErrorKind::NotFound)?;
        self.block(move || work(&directory)).await
    }

    async fn load(&mut self) -> io::Result<Outcome> {
        if self.directory.is_none() {
            let (root, bundle) = (self.root.clone(), self.driver.remote().bundle);
            self.directory = Some(self.block(move || Directory::open(&root, &bundle, log)).await?.into());
        }
        let state = self.in_directory(Directory::load).await?;
        if state.is_none() {
            log("the state file is damaged; the files stay until the current revision is installed again");
        }
        Ok(Outcome::Loaded(state.unwrap_or_default()))
    }

    /// Downloads at most one part, so that health checks and a higher target need not wait for a slow link.
    async fn prepare(&mut self, revision: Revision, good: Option<Content>) -> io::Result<Outcome> {
        let Revision { id, content } = revision;
        let mut parts = match &self.download {
            Some((started, parts)) if *started == revision => parts.clone(),
            _ => Vec::new(),
        };
        if parts.is_empty()
            && let Some(path) = self.in_directory(move |directory| directory.find(content, good)).await?
        {
            self.prepared = path;
            self.download.take_if(|(started, _)| started.id < id);
            return Ok(Outcome::Done);
        }
        if parts.len() < content.parts {
            match self.driver.remote().read_part(id, parts.len()).await {
                Ok(part) => parts.push(part),
                Err(error) => return Ok(Outcome::Failed(Fault::Unavailable, error.reason)),
            }
            self.download = Some((revision, parts));
            return Ok(Outcome::Progress);
        }
        let outcome =
            match self.block(move || Ok(Archive { content, bytes: parts.concat() }.verify())).await? {
                Ok(archive) => {
                    self.prepared =
                        self.in_directory(move |directory| directory.unpack(&archive, good)).await?;
                    Outcome::Done
                }
                Err(error) => Outcome::Failed(Fault::Invalid, format!("the archive is invalid: {error}")),
            };
        self.download = None;
        Ok(outcome)
    }

    async fn run(&self, hook: Hook, id: RevisionId) -> Outcome {
        let (arguments, current) = (self.driver.arguments, self.root.join("current"));
        let (label, script, directory) = match hook {
            Hook::Check => ("check", &arguments.check, &self.prepared),
            Hook::Reload => ("reload", &arguments.reload, &current),
            Hook::Health => ("health check", &arguments.health, &current),
        };
        let Some(script) = script.as_deref().filter(|script| !script.is_empty()) else {
            return Outcome::Done;
        };
        let command = HookCommand {
            label,
            script,
            bundle: &self.driver.remote().bundle,
            id,
            directory,
            timeout: arguments.timeout,
        };
        command.run().await.map_or_else(|reason| Outcome::Failed(Fault::Local, reason), |()| Outcome::Done)
    }
}
