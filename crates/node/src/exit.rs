//! How a node ends: the errors that stop it, and their one clear line.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::PathBuf;

use command::error::CliError;
use thiserror::Error;

pub use command::error::{EXIT_CODES, EXIT_FAILED, EXIT_INTERRUPTED, EXIT_REFUSED};

/// Why a node stopped or never came up. Its text is the one line that the program writes to stderr: what is
/// wrong and what to do about it.
#[derive(Debug, Error)]
pub enum Fatal {
    /// Another process holds the lock of the data directory. Nothing was changed.
    #[error(
        "the data directory {} is in use by another process: stop that one, or choose another with --data-dir",
        path.display()
    )]
    DataDirInUse {
        /// The data directory.
        path: PathBuf,
    },

    /// The data directory belongs to another cluster than the one that the seeds are members of. Nothing was
    /// changed.
    #[error(
        "the data directory {} belongs to cluster {ours}, but the seeds are members of cluster {theirs}: \
         correct --join; to join theirs as a new node, with nothing of this data, choose an empty --data-dir",
        path.display()
    )]
    OtherCluster {
        /// The data directory.
        path: PathBuf,
        /// The cluster that the data directory belongs to, as people are shown it.
        ours: String,
        /// The cluster that answered.
        theirs: String,
    },

    /// Another engine made the data directory. Nothing was changed.
    #[error(
        "the data directory {} was made by the engine {made}, and the setting `engine` says {asked}: leave it out, or have the \
         data converted by mangrove convert {} {asked}",
        path.display(),
        path.display()
    )]
    OtherEngine {
        /// The data directory.
        path: PathBuf,
        /// The name of the engine that made it.
        made: &'static str,
        /// The name of the one that was asked for.
        asked: &'static str,
    },

    /// The members have another process as this node: the data directory is a copy of that one's, or the other way round.
    #[error(
        "the data directory {} and that of another process are copies of each other: {why}. Stop that process first, or start \
         this one as a new node, with an empty --data-dir and a --name of its own",
        path.display()
    )]
    RunsAlready {
        /// The data directory.
        path: PathBuf,
        /// What a member said.
        why: String,
    },

    /// The data directory cannot be made, read or written.
    #[error("the data directory {} cannot be used: {reason}; see to its owner, its mode, free space and damaged files, or choose another with --data-dir", path.display())]
    DataDirUnusable {
        /// The data directory.
        path: PathBuf,
        /// What the operating system said.
        reason: String,
        /// Whether that may be otherwise in a while, as where a disk is full.
        may_pass: bool,
    },

    /// A file in the data directory is not as the node wrote it. Nothing was changed.
    #[error(
        "the data directory {} cannot be used: {reason}. Do not take single files out of it: move it aside as a whole, keep \
         it, and start with an empty one and --join; the others fill that (in a cluster of one, put a backup back)",
        path.display()
    )]
    DataDirDamaged {
        /// The data directory.
        path: PathBuf,
        /// Which file, and what is wrong with it.
        reason: String,
    },

    /// The setting `require_data` is on, and the data directory holds no member with a store. Nothing was changed.
    #[error(
        "the data directory {} holds no data, and the setting `require_data` is on: mount its volume, or turn the setting off \
         for one start to begin with an empty directory",
        path.display()
    )]
    DataDirEmpty {
        /// The data directory.
        path: PathBuf,
    },

    /// Root started a node on the data of another user. Nothing was changed.
    #[error(
        "the data in {} belongs to the user with id {uid}, who could not use files that root writes there: run the node as that \
         user, or give the directory to root with chown -R",
        path.display()
    )]
    OtherOwner {
        /// The data directory.
        path: PathBuf,
        /// The user who owns the data.
        uid: u32,
    },

    /// The file `member` is missing, or belongs to another cluster than the store. No record was changed.
    #[error(
        "the store in {} does not belong to this node's identity: {why}. No record was changed. Put back the file `member` that \
         belongs to this store, or move the directory aside as a whole, and start with an \
         empty one and --join",
        path.display()
    )]
    WrongIdentity {
        /// The data directory.
        path: PathBuf,
        /// What the node found.
        why: String,
    },

    /// A port is taken. Nothing was changed.
    #[error(
        "the {what} port {address} is in use by another process: stop that one, or choose another with {flag}"
    )]
    PortInUse {
        /// What the port is for: "HTTP" or "gossip".
        what: &'static str,
        /// The address that could not be bound.
        address: SocketAddr,
        /// The setting that changes it.
        flag: &'static str,
    },

    /// The machine has no such address, or not yet. Nothing was changed.
    #[error("the {what} address {address} is none of this machine's: correct {flag}, or look at its network")]
    NoSuchAddress {
        /// What the address is for: "HTTP" or "gossip".
        what: &'static str,
        /// The address that could not be bound.
        address: SocketAddr,
        /// The setting that changes it.
        flag: &'static str,
    },

    /// An address cannot be bound for another reason, such as a port that is not for this user.
    #[error("the {what} address {address} cannot be bound: {reason}; choose another with {flag}")]
    CannotBind {
        /// What the address is for: "HTTP" or "gossip".
        what: &'static str,
        /// The address that could not be bound.
        address: SocketAddr,
        /// What the operating system said.
        reason: String,
        /// The setting that changes it.
        flag: &'static str,
    },

    /// The settings or arguments cannot hold. The text says which and what to write instead.
    #[error("{0}")]
    Settings(String),

    /// Anything else that ends a running node: exit code 1.
    #[error("{0}")]
    Failed(String),
}

impl Fatal {
    /// The error for an address that could not be bound; `flag` is the setting that changes it.
    #[must_use]
    pub fn bind(what: &'static str, address: SocketAddr, flag: &'static str, error: &std::io::Error) -> Self {
        match error.kind() {
            ErrorKind::AddrInUse => Self::PortInUse { what, address, flag },
            ErrorKind::AddrNotAvailable => Self::NoSuchAddress { what, address, flag },
            _ => Self::CannotBind { what, address, reason: error.to_string(), flag },
        }
    }

    /// Whether it may pass by itself, so that the same start would succeed a little later.
    #[must_use]
    pub fn may_pass(&self) -> bool {
        match self {
            Self::DataDirInUse { .. }
            | Self::DataDirEmpty { .. }
            | Self::PortInUse { .. }
            | Self::NoSuchAddress { .. } => true,
            Self::DataDirUnusable { may_pass, .. } => *may_pass,
            _ => false,
        }
    }

    /// The exit code of the process: [`EXIT_FAILED`] for [`Fatal::Failed`], [`EXIT_REFUSED`] for all others.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Failed(_) => EXIT_FAILED,
            _ => EXIT_REFUSED,
        }
    }
}

/// A node that could not start, or stopped.
impl From<Fatal> for CliError {
    fn from(fatal: Fatal) -> Self {
        let text = fatal.to_string();
        if fatal.exit_code() == EXIT_FAILED { Self::Failed(text) } else { Self::Refused(text) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_taken_port_is_named_in_one_line_with_code_two() {
        let address: SocketAddr = "127.0.0.1:7710".parse().unwrap();
        let fatal = Fatal::bind("HTTP", address, "--http", &ErrorKind::AddrInUse.into());
        assert_eq!(fatal.exit_code(), 2);
        assert_eq!(
            fatal.to_string(),
            "the HTTP port 127.0.0.1:7710 is in use by another process: stop that one, or choose another with --http"
        );
    }

    #[test]
    fn every_message_is_one_line() {
        let path = PathBuf::from("/var/lib/mangrove");
        let all = [
            Fatal::DataDirInUse { path: path.clone() },
            Fatal::OtherCluster { path: path.clone(), ours: "aa".into(), theirs: "bb".into() },
            Fatal::OtherEngine { path: path.clone(), made: "sled", asked: "fjall" },
            Fatal::DataDirUnusable {
                path: path.clone(),
                reason: "permission denied".into(),
                may_pass: false,
            },
            Fatal::DataDirDamaged { path: path.clone(), reason: "member is damaged".into() },
            Fatal::DataDirEmpty { path: path.clone() },
            Fatal::OtherOwner { path: path.clone(), uid: 7710 },
            Fatal::WrongIdentity { path: path.clone(), why: "the file `member` is missing".into() },
            Fatal::RunsAlready { path, why: "n2 runs already".into() },
        ];
        for fatal in all {
            assert_eq!(fatal.exit_code(), EXIT_REFUSED);
            assert_eq!(fatal.to_string().lines().count(), 1);
        }
        assert_eq!(Fatal::Failed("the disk failed".into()).exit_code(), EXIT_FAILED);
    }
}
