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
pub enum FatalError {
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
        "the data directory {} belongs to cluster {local_cluster}, but the seeds are members of cluster {seed_cluster}: \
         correct --join; to join theirs as a new node, with nothing of this data, choose an empty --data-dir",
        path.display()
    )]
    ClusterMismatch {
        /// The data directory.
        path: PathBuf,
        /// The cluster that the data directory belongs to, as people are shown it.
        local_cluster: String,
        /// The cluster that answered.
        seed_cluster: String,
    },

    /// Another engine made the data directory. Nothing was changed.
    #[error(
        "the data directory {} was made by the engine {actual}, and the setting `engine` says {requested}: leave it out, or have the \
         data converted by mangrove convert {} {requested}",
        path.display(),
        path.display()
    )]
    EngineMismatch {
        /// The data directory.
        path: PathBuf,
        /// The name of the engine that made it.
        actual: &'static str,
        /// The name of the one that was asked for.
        requested: &'static str,
    },

    /// The members have another process as this node: the data directory is a copy of that one's, or the other way round.
    #[error(
        "the data directory {} and that of another process are copies of each other: {reason}. Stop that process first, or start \
         this one as a new node, with an empty --data-dir and a --name of its own",
        path.display()
    )]
    DuplicateNode {
        /// The data directory.
        path: PathBuf,
        /// What a member said.
        reason: String,
    },

    /// The data directory cannot be made, read or written.
    #[error("the data directory {} cannot be used: {reason}; see to its owner, its mode, free space and damaged files, or choose another with --data-dir", path.display())]
    DataDirUnusable {
        /// The data directory.
        path: PathBuf,
        /// What the operating system said.
        reason: String,
        /// Whether that may be otherwise in a while, as where a disk is full.
        is_transient: bool,
    },

    /// A file in the data directory is not as the node wrote it. Nothing was changed.
    #[error(
        "the data directory {} cannot be used: {reason}. Do not take single files out of it: move it aside as a whole, keep \
         it, and start with an empty one and --join; the others fill that (in a cluster of one, put a backup back)",
        path.display()
    )]
    DataDirCorrupt {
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
    OwnerMismatch {
        /// The data directory.
        path: PathBuf,
        /// The user who owns the data.
        uid: u32,
    },

    /// The file `member` is missing, or belongs to another cluster than the store. No record was changed.
    #[error(
        "the store in {} does not belong to this node's identity: {reason}. No record was changed. Put back the file `member` that \
         belongs to this store, or move the directory aside as a whole, and start with an \
         empty one and --join",
        path.display()
    )]
    IdentityMismatch {
        /// The data directory.
        path: PathBuf,
        /// What the node found.
        reason: String,
    },

    /// A port is taken. Nothing was changed.
    #[error(
        "the {listener} port {address} is in use by another process: stop that one, or choose another with {flag}"
    )]
    PortInUse {
        /// What the port is for: "HTTP" or "gossip".
        listener: &'static str,
        /// The address that could not be bound.
        address: SocketAddr,
        /// The setting that changes it.
        flag: &'static str,
    },

    /// The machine has no such address, or not yet. Nothing was changed.
    #[error(
        "the {listener} address {address} is none of this machine's: correct {flag}, or look at its network"
    )]
    AddressUnavailable {
        /// What the address is for: "HTTP" or "gossip".
        listener: &'static str,
        /// The address that could not be bound.
        address: SocketAddr,
        /// The setting that changes it.
        flag: &'static str,
    },

    /// An address cannot be bound for another reason, such as a port that is not for this user.
    #[error("the {listener} address {address} cannot be bound: {reason}; choose another with {flag}")]
    BindFailed {
        /// What the address is for: "HTTP" or "gossip".
        listener: &'static str,
        /// The address that could not be bound.
        address: SocketAddr,
        /// What the operating system said.
        reason: String,
        /// The setting that changes it.
        flag: &'static str,
    },

    /// The settings or arguments cannot hold. The text says which and what to write instead.
    #[error("{0}")]
    InvalidSettings(String),

    /// Anything else that ends a running node: exit code 1.
    #[error("{0}")]
    Failed(String),
}

impl FatalError {
    /// The error for an address that could not be bound; `flag` is the setting that changes it.
    #[must_use]
    pub fn from_bind_error(
        listener: &'static str,
        address: SocketAddr,
        flag: &'static str,
        error: &std::io::Error,
    ) -> Self {
        match error.kind() {
            ErrorKind::AddrInUse => Self::PortInUse { listener, address, flag },
            ErrorKind::AddrNotAvailable => Self::AddressUnavailable { listener, address, flag },
            _ => Self::BindFailed { listener, address, reason: error.to_string(), flag },
        }
    }

    /// Whether it may pass by itself, so that the same start would succeed a little later.
    #[must_use]
    pub fn is_transient(&self) -> bool {
        match self {
            Self::DataDirInUse { .. }
            | Self::DataDirEmpty { .. }
            | Self::PortInUse { .. }
            | Self::AddressUnavailable { .. } => true,
            Self::DataDirUnusable { is_transient, .. } => *is_transient,
            _ => false,
        }
    }

    /// The exit code of the process: [`EXIT_FAILED`] for [`FatalError::Failed`], [`EXIT_REFUSED`] for all others.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Failed(_) => EXIT_FAILED,
            _ => EXIT_REFUSED,
        }
    }
}

/// A node that could not start, or stopped.
impl From<FatalError> for CliError {
    fn from(fatal: FatalError) -> Self {
        let message = fatal.to_string();
        if fatal.exit_code() == EXIT_FAILED { Self::Failed(message) } else { Self::Refused(message) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_in_use_exits_with_code_two() {
        let address: SocketAddr = "127.0.0.1:7710".parse().unwrap();
        let fatal = FatalError::from_bind_error("HTTP", address, "--http", &ErrorKind::AddrInUse.into());
        assert_eq!(fatal.exit_code(), 2);
        assert_eq!(
            fatal.to_string(),
            "the HTTP port 127.0.0.1:7710 is in use by another process: stop that one, or choose another with --http"
        );
    }

    #[test]
    fn every_message_is_one_line() {
        let path = PathBuf::from("/var/lib/mangrove");
        let errors = [
            FatalError::DataDirInUse { path: path.clone() },
            FatalError::ClusterMismatch {
                path: path.clone(),
                local_cluster: "aa".into(),
                seed_cluster: "bb".into(),
            },
            FatalError::EngineMismatch { path: path.clone(), actual: "sled", requested: "fjall" },
            FatalError::DataDirUnusable {
                path: path.clone(),
                reason: "permission denied".into(),
                is_transient: false,
            },
            FatalError::DataDirCorrupt { path: path.clone(), reason: "member is damaged".into() },
            FatalError::DataDirEmpty { path: path.clone() },
            FatalError::OwnerMismatch { path: path.clone(), uid: 7710 },
            FatalError::IdentityMismatch {
                path: path.clone(),
                reason: "the file `member` is missing".into(),
            },
            FatalError::DuplicateNode { path, reason: "n2 runs already".into() },
        ];
        for fatal in errors {
            assert_eq!(fatal.exit_code(), EXIT_REFUSED);
            assert_eq!(fatal.to_string().lines().count(), 1);
        }
        assert_eq!(FatalError::Failed("the disk failed".into()).exit_code(), EXIT_FAILED);
    }
}
